// The parts that pages are made of.
import { commandText } from "./command.js";
import { h, isProps, render } from "./dom.js";
import { duration, number, size } from "./format.js";
import { href } from "./router.js";

const toastSeconds = 8;

export function card(title, ...body) {
  const { actions, ...props } = isProps(body[0]) ? body.shift() : {};
  return h("section.card", props,
    (title || actions) && h("header", title && h("h2", title), actions && h("div.buttons", actions)), body);
}

export const grid = (...cards) => h("div.grid", cards);
export const stats = (...all) => h("div.stats", all);
export const badge = (text, tone) => h("span.badge", { class: tone }, text);
export const notice = (tone, ...body) => h("div.notice", { class: tone }, body);
export const empty = (title, ...body) => h("div.empty", h("strong", title), body);
export const volumeLink = (name) => h("a", { href: href("volumes", name) }, name);

export function stat(label, value, note, link) {
  return h(link ? "a.stat" : "div.stat", { href: link }, h("span", label), h("strong", value), h("small", note));
}

export function meter(part, all, label, tone) {
  const percent = all > 0 ? Math.min(100, (100 * (part ?? 0)) / all) : 0;
  return h("div.meter", { class: tone, role: "meter", "aria-label": label, "aria-valuenow": Math.round(percent) },
    percent > 0 && h("div", { style: { width: `${percent}%` } }));
}

export function facts(pairs) {
  const shown = pairs.filter((pair) => pair && pair[1] != null && pair[1] !== false && pair[1] !== "");
  return h("dl.facts", shown.map(([label, value]) => h("div", h("dt", label), h("dd", value))));
}

// prose sets the `commands` in a message of the cluster as code.
export const prose = (text) => text.split(/`([^`]*)`/).map((part, i) => (i % 2 ? h("code", part) : part));

export function command(argv) {
  return h("div.command", h("code", commandText(argv)), h("button", {
    type: "button", onclick: copy, "aria-live": "polite", onblur: (event) => render(event.target, ["Copy"]),
  }, "Copy"));
}

async function copy({ currentTarget: button }) {
  const code = button.previousSibling;
  let copied = true;
  try {
    await navigator.clipboard.writeText(code.textContent);
  } catch { // plain HTTP has no clipboard API
    getSelection().selectAllChildren(code);
    copied = document.execCommand("copy");
  }
  render(button, [copied ? "Copied" : "Selected"]);
}

export function progress(done, total, text) {
  return h("div.progress",
    h("progress", { "aria-label": "Progress", max: total || null, value: total ? done : null }), h("small", text));
}

export function jobProgress(job) {
  const amount = job.unit === "bytes" ? `${size(job.done)} of ${size(job.total)}`
    : `${number(job.done)} of ${number(job.total)} ${job.unit}`;
  const notes = [job.total > 0 && amount, job.left_seconds > 0 && `${duration(job.left_seconds)} left`, job.waiting];
  return progress(job.done, job.total, notes.filter(Boolean).join(" · "));
}

// tabs switches ctx.query[key]. The first choice is the default.
export function tabs(ctx, key, choices) {
  const chosen = ctx.query[key] ?? choices[0][0];
  return h("div.tabs", choices.map(([value, label]) => h("button", {
    type: "button", "aria-pressed": value === chosen, onclick: () => ctx.setQuery({ [key]: value }),
  }, label)));
}

let toastTimer;

export function toast(text) {
  const place = document.getElementById("toast");
  render(place, h("p", prose(text)));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => render(place, null), toastSeconds * 1000);
}
