// Changes of grants, tokens, quotas and the mode.
import { del, get, post, put, url } from "../lib/api.js";
import { flag } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { exactSize, size, time } from "../lib/format.js";
import { command, notice, prose } from "../lib/ui.js";

export const modes = { open: "allowed", report: "allowed, and logged", enforce: "refused" };

const roles = {
  viewer: "see volumes; for all, also the cluster", read: "read volumes", use: "read and write volumes",
  backup: "read and back up volumes", owner: "also create, change and trash them", admin: "run all commands",
  member: "be a node or a gateway",
};
const volumeRights = ["see", "read", "write", "backup", "manage"];
const clusterRights = ["monitor", "administer", "replicate"];
const explained = (texts) => Object.entries(texts).map(([name, text]) => [name, `${name}: ${text}`]);

export const grantText = (g) => `${g.who} as ${g.role} for ${g.pattern}`;

const warnings = (r) => r.warnings.length > 0 && r.warnings.map((text) => notice("warning", prose(text)));
const result = (r) => warnings(r) && [h("p", "The change is made."), warnings(r)];

const whoField = (value) => ({
  name: "who", label: "Who", required: true, value,
  hint: "The name of a token or in a certificate, user:NAME, group:NAME, chap:NAME or sha256:FINGERPRINT.",
});
const force = {
  name: "force", label: "Also if this shuts out you, or the last admin", type: "checkbox", more: true, blame: /--force/,
};

export const grant = (g = {}) => ({
  title: "Grant a role", submit: "Grant",
  fields: [
    whoField(g.who),
    { name: "role", label: "Role", type: "select", value: g.role, options: explained(roles) },
    {
      name: "pattern", label: "Volumes", required: true, value: g.pattern ?? "*", blame: /pattern/,
      hint: "A name, a UUID, or the start of names and *, as in team-a-*.",
      when: (t) => t.role !== "admin" && t.role !== "member",
    },
  ],
  command: (t) => ["firn", "access", "grant", t.who || "WHO", t.role, t.pattern],
  run: (v) => post("/v1/grants", { grant: { ...v, pattern: v.pattern || "*" } }),
  result, done: (_, v) => `${v.who} has the role ${v.role}`,
});

export const takeBack = ({ who, role, pattern }) => ({
  title: `Take back a grant of ${who}`, submit: "Take back", danger: true, fields: [force],
  intro: `${who} loses the role ${role} for ${pattern}. Connections that lose their right are closed.`,
  confirm: (v) => v.force && who,
  command: (t) => ["firn", "access", "revoke", who, role, pattern, t.force && "--force"],
  run: (v) => post("/v1/grants/remove", { grant: { who, role, pattern }, ...v }), result, done: "Took the grant back",
});

export const revoke = (who) => ({
  title: "Shut somebody out", submit: "Revoke", danger: true, fields: [whoField(who), force],
  intro: "The name is refused in every mode, and its connections are closed. Its grants are kept.",
  confirm: (v) => v.force && v.who, command: (t) => ["firn", "access", "revoke", t.who || "WHO", t.force && "--force"],
  run: (v) => post("/v1/access/revoke", v), result, done: (_, v) => `${v.who} is revoked`,
});

export const letIn = (who) => ({
  title: `Let ${who} in again`, submit: "Let in", intro: "Its grants count again.",
  command: ["firn", "access", "revoke", who, "--undo"],
  run: () => post("/v1/access/revoke", { who, undo: true }), result, done: `${who} is no longer revoked`,
});

export const setMode = (now) => ({
  title: "Change the mode", intro: "The mode says what happens to a request that no grant allows.",
  fields: [{ name: "mode", label: "Mode", type: "select", value: now, options: explained(modes) }],
  async preview({ mode }) {
    if (mode === now) return null;
    if (mode !== "enforce") return now === "enforce" && notice("warning", "Hosts without a grant get in again.");
    const { suggestions } = await get("/v1/access", { suggest: true });
    return notice("warning", "Whoever lacks a grant is cut off at once.", suggestions.length > 0 &&
      [" These grants were needed, and are missing:", h("ul", suggestions.map((g) => h("li", grantText(g))))]);
  },
  confirm: ({ mode }) => mode === "enforce" && mode !== now && mode,
  command: (t) => ["firn", "access", "mode", t.mode],
  run: (v) => put("/v1/access/mode", v), result, done: (_, v) => `The mode is ${v.mode}`,
});

export const check = () => ({
  title: "Check access", submit: "Check",
  fields: [
    whoField(),
    { name: "right", label: "Wants to", type: "select", options: [...volumeRights, ...clusterRights] },
    { name: "volume", label: "Volume", placeholder: "all", when: (t) => volumeRights.includes(t.right) },
  ],
  command: (t) => ["firn", "access", "check", t.who || "WHO", t.right, t.volume],
  run: (v) => get("/v1/access/check", v),
  result: ({ allowed, reason }) =>
    notice(allowed ? "ok" : "error", h("strong", allowed ? "Allowed" : "Refused"), h("p", prose(reason))),
});

export const createToken = () => ({
  title: "Create a token", submit: "Create", intro: "A token may do what is granted to its name.",
  fields: [{ name: "name", label: "Name", required: true },
    { name: "lifetime_seconds", label: "Valid for", type: "age", required: true, value: "90d" }],
  command: (t) => ["firn", "token", "create", t.name || "NAME", flag("--expires", t.lifetime_seconds)],
  run: (v) => post("/v1/tokens", v),
  result: (r) => [h("p", `The token is shown only now, and expires at ${time(r.token.expires)}.`), command(r.secret),
    warnings(r)],
});

export const removeToken = ({ name, fingerprint }) => ({
  title: `Remove a token of ${name}`, submit: "Remove", confirm: name, fields: [force],
  intro: "It stops working at once. The grants of the name stay, and so do its other tokens.",
  command: (t) => ["firn", "token", "rm", fingerprint, t.force && "--force"],
  run: (v) => del(url`/v1/tokens/${fingerprint}`, v), result, done: "Removed the token",
});

export const setQuota = (q) => ({
  title: q ? `Change the quota of ${q.pattern}` : "Add a quota",
  intro: "Each volume and snapshot counts with its size times its replicas, also in the trash. No write is refused.",
  fields: [
    !q && { name: "pattern", label: "Volumes", required: true, hint: "A name, or its start and *, as in team-a-*." },
    { name: "limit_bytes", label: "Limit", type: "size", required: true, value: q && exactSize(q.limit_bytes) },
    { name: "without_snapshots", label: "Do not count snapshots", type: "checkbox", value: q?.without_snapshots },
  ],
  command: (t) => ["firn", "quota", "set", q?.pattern || t.pattern || "PATTERN", t.limit_bytes || "SIZE",
    t.without_snapshots ? "--without-snapshots" : q?.without_snapshots && "--without-snapshots=false"],
  run: ({ pattern = q.pattern, ...v }) => put(url`/v1/quotas/${pattern}`, v),
  done: (r) => `${r.pattern} may take ${size(r.limit_bytes)}` +
    (r.volumes ? `, and takes ${size(r.taken_bytes)}` : "; no volume matches it yet"),
});

export const liftQuota = ({ pattern }) => ({
  title: `Lift the quota of ${pattern}`, submit: "Lift", command: ["firn", "quota", "rm", pattern],
  run: () => del(url`/v1/quotas/${pattern}`), done: `${pattern} has no quota any more`,
});
