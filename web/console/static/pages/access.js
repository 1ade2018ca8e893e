// Who may do what: grants, tokens, enrolled clients and quotas. Others than admins see only the quotas.
import { adminButton, button } from "../lib/action.js";
import { get, optional } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ago, number, size, time } from "../lib/format.js";
import { session } from "../lib/session.js";
import { search, table } from "../lib/table.js";
import { badge, card, meter, notice, tabs } from "../lib/ui.js";
import * as act from "./access-actions.js";

const sections = [
  { name: "grants", label: "Grants", view: grants, load: loadGrants },
  { name: "tokens", label: "Tokens", view: tokens, load: () => get("/v1/access") },
  { name: "clients", label: "Clients", view: clients, load: () => optional(get("/v1/clients")) },
  { name: "quotas", label: "Quotas", view: quotas, load: () => get("/v1/quotas") },
];

export default {
  title: "Access",
  every: 10,
  async load(ctx) {
    const name = session.mayAdminister ? ctx.query.tab : "quotas";
    const { load, view } = sections.find((s) => s.name === name) ?? sections[0];
    return { view, data: await load() };
  },
  actions: () => session.mayAdminister && button("Check access", act.check, { reads: true }),
  view: ({ view, data }, ctx) => [
    session.mayAdminister ? tabs(ctx, "tab", sections.map((s) => [s.name, s.label]))
      : notice("info", "Only admins see grants, tokens and clients."),
    view(data, ctx),
  ],
};

// Only the mode report collects suggestions.
async function loadGrants() {
  const list = await get("/v1/access");
  return list.mode === "report" ? get("/v1/access", { suggest: true }) : list;
}

const columns = [
  { title: "Who", cell: (g) => g.who },
  { title: "Role", cell: (g) => badge(g.role, "info") },
  {
    title: "Volumes",
    cell: (g) => [g.pattern === "*" ? "all" : h("code", g.pattern),
      g.published && h("small.remark", `for ${g.published} of Kubernetes`)],
  },
];

function grants(list, ctx) {
  const key = act.grantText;
  const wanted = (ctx.query.q ?? "").toLowerCase();
  return [
    card(["Mode ", badge(list.mode, list.mode === "enforce" ? "ok" : "warning")],
      { actions: adminButton("Change mode", () => act.setMode(list.mode)) },
      h("p", `A request without a grant is ${act.modes[list.mode]}. Tokens need their grants in every mode.`)),
    list.suggestions.length > 0 && card("Suggested grants",
      h("p.dim", "These would allow what was logged. Give only those that you want."),
      table(ctx, {
        id: "suggestions", label: "Suggested grants", rows: list.suggestions, key, columns,
        actions: (g) => adminButton("Grant", () => act.grant(g), { about: key(g) }),
      })),
    card("Grants",
      { actions: [search(ctx, "Find a grant"), adminButton("Add grant", act.grant, { primary: true })] },
      table(ctx, {
        id: "grants", label: "Grants", key, columns, empty: "No grants.",
        rows: list.grants.filter((g) => key(g).toLowerCase().includes(wanted)),
        actions: (g) => adminButton("Take back", () => act.takeBack(g), { about: key(g), danger: true }),
      })),
    card("Revoked", { actions: adminButton("Revoke somebody", act.revoke, { danger: true }) }, table(ctx, {
      id: "revoked", label: "Revoked", rows: list.revoked, key: (who) => who, empty: "Nobody is shut out.",
      columns: [{ title: "Who", cell: (who) => who }],
      actions: (who) => adminButton("Let in again", () => act.letIn(who), { about: who }),
    })),
  ];
}

const expiry = (t) => [time(t), h("small.remark", ago(t))];

function tokens(list, ctx) {
  const roles = (t) => {
    const names = [t.name, t.fingerprint];
    if (names.some((who) => list.revoked.includes(who))) return badge("revoked", "error");
    const own = list.grants.filter((g) => names.includes(g.who));
    return own.length ? own.map((g) => badge(`${g.role} for ${g.pattern}`, "info")) : "none";
  };
  return card("Tokens", { actions: adminButton("Create token", act.createToken, { primary: true }) }, table(ctx, {
    id: "tokens", label: "Tokens", rows: list.tokens, key: (t) => t.fingerprint,
    empty: "No tokens. People sign in with them, and scripts call the API.",
    columns: [
      { title: "Token", cell: (t) => [t.name, h("small", t.fingerprint)] },
      { title: "Grants", cell: roles },
      { title: "Expires", cell: (t) => (t.expired ? badge("expired", "warning") : expiry(t.expires)) },
    ],
    actions: (t) => [adminButton("Grant", () => act.grant({ who: t.name }), { about: t.name }),
      adminButton("Remove", () => act.removeToken(t), { about: t.name, danger: true })],
  }));
}

function clients(list, ctx) {
  return card("Clients", table(ctx, {
    id: "clients", label: "Clients", rows: list?.clients ?? [], key: (c) => c.id,
    empty: "No machine has joined as a client.",
    columns: [
      { title: "Client", cell: (c) => [c.name, c.id !== c.name && h("small", c.id)] },
      { title: "Role without grants", cell: (c) => c.role || "none" },
      { title: "Certificate ends", cell: (c) => (c.revoked ? badge("revoked", "error") : expiry(c.expires)) },
    ],
    actions: (c) => !c.revoked && [adminButton("Grant", () => act.grant({ who: c.name }), { about: c.name }),
      adminButton("Revoke", () => act.revoke(c.id), { about: c.name, danger: true })],
  }));
}

function quotas(list, ctx) {
  const taken = ({ pattern, taken_bytes: part, limit_bytes: limit }) => [
    meter(part, limit, `Use of the quota ${pattern}`, part >= limit && "error"),
    h("small", `${size(part)} of ${size(limit)}`)];
  return card("Quotas", { actions: adminButton("Add quota", act.setQuota, { primary: true }) }, table(ctx, {
    id: "quotas", label: "Quotas", rows: list.quotas, key: (q) => q.pattern,
    empty: "No quotas. A quota limits what the volumes of a team may take together.",
    columns: [
      { title: "Pattern", cell: (q) => h("code", q.pattern) },
      { title: "Taken", cell: taken },
      { title: "By snapshots", num: true, cell: (q) => (q.without_snapshots ? "not counted" : size(q.snapshot_bytes)) },
      { title: "By the trash", num: true, cell: (q) => size(q.trash_bytes) },
      { title: "Volumes", num: true, cell: (q) => number(q.volumes) },
    ],
    actions: (q) => [adminButton("Change", () => act.setQuota(q), { about: q.pattern }),
      adminButton("Lift", () => act.liftQuota(q), { about: q.pattern, danger: true })],
  }));
}
