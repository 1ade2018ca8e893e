// The names of iSCSI targets, and the sessions at them.
import { adminButton } from "../lib/action.js";
import { all, get, post } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ago, count, number } from "../lib/format.js";
import { href } from "../lib/router.js";
import { pageSize, pageToken, table } from "../lib/table.js";
import { card, notice } from "../lib/ui.js";

export const namePrefix = "iqn.2026-11.io.firn:";

export const fullName = (name) => (/^(iqn|eui|naa)\./i.test(name) ? "" : namePrefix) + name.toLowerCase();

// shortName drops the prefix where commands would add it again.
export function shortName(name) {
  const short = name.slice(namePrefix.length);
  return fullName(short) === name && /^\w/.test(short) && short !== "discovery" ? short : name;
}

export const targetLink = (name) =>
  (name === "discovery" ? name : h("a", { href: href("iscsi", shortName(name)) }, shortName(name)));

export const ended = (text) => ({ sessions }) => text + (sessions ? `; ${count(sessions, "session")} ended` : "");

// affected is the preview of a change that cuts off the sessions which hit selects.
export const affected = (hit) => async () => {
  const sessions = (await all("/v1/iscsi/sessions", "sessions")).filter(hit);
  return sessions.length > 0 && notice("warning", "These initiators use it now:",
    h("ul", sessions.map((s) => h("li", `${s.initiator} at ${s.address}`))));
};

export const loadSessions = (ctx, target) =>
  get("/v1/iscsi/sessions", { target, page_size: pageSize, page_token: pageToken(ctx, "sessions") });

const idOf = (s) => `${s.gateway}/${s.tsih}`;

export const sessionsCard = ({ sessions, silent, next_page_token: next }, ctx) => card("Sessions",
  silent.map((id) => notice("warning", `Gateway ${id} does not answer, so its sessions are unknown.`)),
  table(ctx, {
    id: "sessions", label: "Sessions", rows: sessions, next, key: idOf, empty: "No initiator is logged in.",
    columns: [
      { title: "Initiator", cell: (s) => [s.initiator, h("small", s.address)] },
      { title: "Target", cell: (s) => shortName(s.target) || "discovery" },
      { title: "Account", cell: (s) => s.account },
      { title: "Gateway", cell: (s) => s.gateway },
      { title: "Logged in", cell: (s) => ago(s.since_unix) },
      { title: "Commands", num: true, cell: (s) => number(s.commands) },
    ],
    actions: (s) => adminButton("End", () => ({
      title: `End the session of ${s.initiator}`, submit: "End the session", danger: true,
      intro: "The initiator may log in again, unless the rules keep it out.",
      command: ["firn", "iscsi", "session", "close", idOf(s)],
      run: () => post("/v1/iscsi/sessions/close", { gateway: s.gateway, tsih: s.tsih }), done: "The session has ended",
    }), { about: s.initiator, danger: true }),
  }));
