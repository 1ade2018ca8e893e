// What is around each page: the menu, the cluster's health, and who is signed in.
import { routes } from "../routes.js";
import { get } from "./api.js";
import { h, render } from "./dom.js";
import { count } from "./format.js";
import { session, signOut } from "./session.js";
import { badge } from "./ui.js";

export const healthSeconds = 15;
const themeKey = "firn-theme";

let page, menuOpen, verdict, asking;
let askedAt = -Infinity;

// The groups that lack a replica or a majority, as of the last summary.
export const groups = { degraded: new Set(), stuck: new Set() };

// summary asks for the cluster's summary, and shows its verdict in the menu.
export async function summary() {
  askedAt = performance.now();
  try {
    const answer = await get("/v1/summary");
    const { problems, degraded_group_ids: degraded, stuck_group_ids: stuck } = answer.status;
    Object.assign(groups, { degraded: new Set(degraded), stuck: new Set(stuck) });
    const tone = problems.some((p) => p.severity === "error") ? "error" : "warning";
    const text = count(problems.length + answer.more_problems, tone === "error" ? "problem" : "warning");
    verdict = problems.length ? badge(text, tone) : badge("Healthy", "ok");
    return answer;
  } catch (error) {
    verdict = badge("Health unknown");
    throw error;
  }
}

// checkHealth renews the verdict, unless it is younger than so many seconds.
export async function checkHealth(seconds) {
  if (asking || document.hidden || !session.active || !session.mayMonitor) return;
  if (performance.now() - askedAt < seconds * 1000) return;
  asking = true;
  await summary().catch(() => {}); // the verdict says so
  asking = false;
  draw();
}

export function setTheme(theme = localStorage.getItem(themeKey) ?? "system") {
  localStorage.setItem(themeKey, theme);
  document.documentElement.dataset.theme = theme;
}

export const focusPage = () => document.querySelector("h1")?.focus({ preventScroll: true });

export function show(next) {
  page = next;
  menuOpen = false;
  draw();
}

export function draw() {
  if (session.name == null) return;
  const section = routes.find((route) => route.path === page.path.split("/")[0]);
  document.title = `${page.title} · Firn`;
  const focused = document.activeElement;
  render(document.getElementById("app"), [
    h("button.skip", { onclick: focusPage }, "Skip to the page"),
    h("header.side", h("div", menu(section), account())),
    h("main", { key: page.path, "data-path": page.path, "aria-busy": page.loading },
      page.view(section !== page.route && section)),
  ]);
  if (!focused.isConnected) focusPage();
}

function menu(section) {
  const toggle = () => {
    menuOpen = !menuOpen;
    draw();
  };
  return [
    h("a.brand", { href: "#/" }, h("span.logo"), h("strong", "Firn")),
    h("div.verdict", { role: "status" }, verdict && h("a", { href: "#/" }, verdict)),
    h("button.menu", { "aria-expanded": menuOpen, onclick: toggle }, "Menu"),
    h("nav", { "aria-label": "Pages" }, routes.filter((route) => route.label).map((route) => [
      route.group && h("small", route.group),
      h("a", { href: `#/${route.path}`, "aria-current": route === section ? "page" : null },
        h("svg", { viewBox: "0 0 24 24", "aria-hidden": true }, h("path", { d: route.icon })), route.label),
    ])),
  ];
}

function account() {
  const { theme } = document.documentElement.dataset;
  return h("footer",
    h("p", h("span.unseen", "Signed in as "), h("bdi", session.name), " ", session.role && badge(session.role)),
    h("div.buttons",
      h("select", { "aria-label": "Colours", value: theme, oninput: ({ target }) => setTheme(target.value) },
        ["System", "Light", "Dark"].map((name) => h("option", { value: name.toLowerCase() }, name))),
      h("button", { onclick: signOut }, "Sign out")),
    h("small", h("a", { href: "/" }, "Status page"), " · ", h("a", { href: "/v1/openapi.json" }, "OpenAPI")));
}
