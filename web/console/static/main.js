import { events } from "./lib/api.js";
import { checkHealth, draw, focusPage, healthSeconds, setTheme, show } from "./lib/frame.js";
import { Page } from "./lib/page.js";
import { match } from "./lib/router.js";
import { startSession, takeLink } from "./lib/session.js";
import { routes } from "./routes.js";

let page;

function navigate() {
  page?.close();
  show(page = new Page(match(routes, location.hash), draw));
  focusPage();
  scrollTo(0, 0);
  page.refresh();
}

async function refresh() {
  draw();
  await page.refresh();
  checkHealth(1);
}

setTheme();
startSession();
navigate();
document.getElementById("unstarted").remove();
addEventListener("hashchange", () => takeLink(page.hash) || navigate());
events.addEventListener("changed", refresh);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
setInterval(() => checkHealth(healthSeconds / 2), healthSeconds * 1000);
