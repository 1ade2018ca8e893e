// Signing in. Its dialog lies over the page, so a form that was open is still there afterwards.
import { del, events, get, post, sessionKey } from "./api.js";
import { h, render } from "./dom.js";
import { Form, focusFault } from "./form.js";
import { command, toast } from "./ui.js";

const retrySeconds = 2;

export const session = { active: false };

let dialog, form, reason, busy, retry;

function begin(answer) {
  if (answer.key) localStorage.setItem(sessionKey, answer.key);
  Object.assign(session, {
    active: true, name: answer.name, role: answer.role, mayChange: answer.may_change,
    mayAdminister: answer.may_administer, mayMonitor: answer.may_monitor,
  });
  dialog?.close();
  dialog?.remove();
  dialog = form = null;
  events.dispatchEvent(new Event("changed"));
}

async function resume() {
  clearTimeout(retry);
  const key = localStorage.getItem(sessionKey);
  if (!key) return ask();
  try {
    begin(await get("/v1/session"));
  } catch (error) {
    if (key !== localStorage.getItem(sessionKey)) return;
    if (error.unanswered) retry = setTimeout(resume, retrySeconds * 1000);
    ask(error.status === 401 ? "Your session has ended." : error.message);
  }
}

async function signIn(secret) {
  busy = true;
  try {
    begin(await post("/v1/session", { secret: secret.trim().replace(/^.*#signin=/, "") }));
  } catch (error) {
    if (!dialog) await resume();
    if (!dialog) return toast(`You are still signed in as ${session.name}: ${error.message}`);
    if (error.unanswered) form.input.secret = secret;
    form.errors.set("secret", error.message);
    draw();
    focusFault(dialog);
  } finally {
    busy = false;
  }
}

// takeLink signs in with the link in the address, if there is one, and puts hash in its place.
export function takeLink(hash) {
  const [, secret] = /^#signin=(.*)/.exec(location.hash) ?? [];
  if (secret == null) return false;
  history.replaceState(null, "", hash);
  signIn(secret);
  return true;
}

export function startSession() {
  events.addEventListener("unauthenticated", () => ask("Your session has ended. What you have typed is kept."));
  addEventListener("storage", ({ key, newValue }) => { // another tab has signed in or out
    if (key === sessionKey && newValue) resume();
    else if (key === sessionKey) location.reload();
  });
  if (!takeLink("#/")) resume();
}

export async function signOut() {
  try {
    await del("/v1/session");
  } catch (error) {
    // Without its key, the cookie is of no use to the next person at this browser.
    if (error.status !== 401 && !error.unanswered) return toast(`You are still signed in: ${error.message}`);
  }
  localStorage.removeItem(sessionKey);
  location.reload();
}

function ask(why) {
  session.active = false;
  reason = why;
  if (dialog) return draw();
  form = new Form([{ name: "secret", label: "Link or token", type: "password", required: true }], draw);
  dialog = document.createElement("dialog");
  dialog.id = "signin";
  dialog.setAttribute("aria-label", "Sign in");
  // Escape could close the dialog below along with this one.
  dialog.addEventListener("keydown", (event) => event.key === "Escape" && event.preventDefault());
  dialog.addEventListener("close", ({ target }) => target === dialog && dialog.showModal());
  document.body.append(dialog);
  draw();
  dialog.showModal();
  dialog.querySelector("input").focus();
}

function draw() {
  const onsubmit = (event) => {
    event.preventDefault();
    const { values, errors } = form.parse();
    form.errors = errors;
    draw();
    if (!errors.size && !busy) signIn(values.secret);
  };
  render(dialog, h("form", { onsubmit },
    h("h2", h("span.logo"), "Sign in to Firn"),
    h("div.body",
      reason && h("div.notice.warning", { role: "alert" }, reason),
      h("p", "This command prints a link that signs you in. Open the link, or paste it here."),
      command("firn console"),
      form.view()),
    h("footer", h("a.button", { href: "/" }, "Status page"), h("button.primary", { type: "submit" }, "Sign in"))));
}
