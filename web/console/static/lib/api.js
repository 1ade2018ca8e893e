// The client of the REST API.
import { queryString } from "./router.js";

const readSeconds = 30;

// Where localStorage has the half of the session that is not in the cookie.
export const sessionKey = "firn-session-key";

// "unauthenticated": the session has ended. "changed": pages should load again.
export const events = new EventTarget();

// Status 0: no answer has come.
export class APIError extends Error {
  constructor(status, { code, message, field }) {
    super(message);
    Object.assign(this, { status, code, field });
  }

  // The request may or may not have taken effect.
  get unanswered() {
    return [0, 502, 503, 504].includes(this.status);
  }
}

export const url = (parts, ...values) => String.raw({ raw: parts }, ...values.map(encodeURIComponent));

// crypto.randomUUID is missing over plain HTTP.
export function newID() {
  const digit = () => (crypto.getRandomValues(new Uint8Array(1))[0] % 16).toString(16);
  return "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, digit);
}

const noAnswer = (message) => new APIError(0, { code: "unavailable", message });
const currentKey = () => localStorage.getItem(sessionKey) ?? "";

function decode(status, text, key) {
  let answer;
  try {
    answer = JSON.parse(text || "{}");
  } catch {
    throw new APIError(status, { message: `The answer is not from Firn's API: HTTP ${status}, ${text.slice(0, 200)}` });
  }
  if (status < 300) return answer;
  if (status === 401 && key === currentKey()) events.dispatchEvent(new Event("unauthenticated"));
  throw new APIError(status, { message: `HTTP ${status}`, ...answer });
}

async function request(method, path, body, query, id) {
  const key = currentKey();
  const headers = { "Firn-Session-Key": key };
  if (body) headers["Content-Type"] = "application/json";
  if (id) headers["Idempotency-Key"] = id;
  const signal = method === "GET" ? AbortSignal.timeout(readSeconds * 1000) : null;
  let response, text;
  try {
    response = await fetch(path + queryString(query), { method, headers, signal, body: body && JSON.stringify(body) });
    text = await response.text();
  } catch {
    throw noAnswer(method === "GET" || path === "/v1/session" ? "The gateway does not answer."
      : "The gateway does not answer. The change may or may not have been made: check when it is back.");
  }
  return decode(response.status, text, path === "/v1/session" ? null : key);
}

export const get = (path, query) => request("GET", path, null, query);
export const del = (path, query) => request("DELETE", path, null, query);
export const put = (path, body, query) => request("PUT", path, body ?? {}, query);
export const patch = (path, body, query) => request("PATCH", path, body ?? {}, query);

// With the id of its action, a creation can be repeated.
export const post = (path, body, query, id) => request("POST", path, body ?? {}, query, id);

// all returns the list in field, from all its pages.
export async function all(path, field, query) {
  let items = [];
  let page;
  do {
    page = await get(path, { ...query, page_token: page?.next_page_token });
    items = items.concat(page[field]);
  } while (page.next_page_token);
  return items;
}

// optional gives null for what does not exist, or may not be seen.
export async function optional(promise) {
  try {
    return await promise;
  } catch (error) {
    if ([403, 404, 501].includes(error.status)) return null;
    throw error;
  }
}

// upload uses XMLHttpRequest, because fetch does not tell how much it has sent.
export async function upload(path, query, file, signal, sent) {
  signal.throwIfAborted();
  const key = currentKey();
  const xhr = new XMLHttpRequest();
  const warn = (event) => event.preventDefault();
  addEventListener("beforeunload", warn);
  await new Promise((ended) => {
    xhr.open("POST", path + queryString(query));
    xhr.setRequestHeader("Firn-Session-Key", key);
    xhr.setRequestHeader("Content-Type", "application/octet-stream");
    xhr.upload.onprogress = (event) => sent(event.loaded);
    xhr.onloadend = ended;
    signal.addEventListener("abort", () => xhr.abort());
    xhr.send(file);
  });
  removeEventListener("beforeunload", warn);
  signal.throwIfAborted();
  if (!xhr.status) throw noAnswer("The upload broke off. The cluster removes an incomplete volume; send it again.");
  return decode(xhr.status, xhr.responseText, key);
}
