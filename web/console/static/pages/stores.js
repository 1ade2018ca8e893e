// The object stores that the cluster backs up to, and the schedules of volumes.
import { adminButton } from "../lib/action.js";
import { del, get, patch, post, url } from "../lib/api.js";
import { flag } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { exactSize, parseSize, size } from "../lib/format.js";
import { table } from "../lib/table.js";
import { badge, card, empty, facts, notice, prose } from "../lib/ui.js";
import { authoritiesField, base64, smallFile } from "./key-files.js";
import { loadSchedules, schedules } from "./schedules.js";

const namedUsers = 2;

export default {
  title: "Stores and schedules",
  every: 10,
  async load(ctx) {
    const [{ stores }, { status }, scheduled] =
      await Promise.all([get("/v1/stores"), get("/v1/summary"), loadSchedules(ctx)]);
    return { stores, status, scheduled };
  },
  actions: () => adminButton("Add store", add, { primary: true }),
  view: ({ stores, status, scheduled }, ctx) => [
    card("Stores", table(ctx, {
      id: "stores", label: "Stores", rows: stores, key: (s) => s.name,
      empty: empty("No store yet", h("p", "Add an S3 bucket or a shared folder, and the cluster can back up to it.")),
      columns: [
        { title: "Store", cell: (s) => [s.name, h("small", s.url)] },
        {
          title: "Protection",
          cell: (s) => [s.encrypted ? badge("encrypted", "ok") : badge("not encrypted"),
            !s.may_delete && badge("keys cannot delete", "info"), s.temporary && badge("temporary")],
        },
        { title: "Bandwidth", cell: (s) => (s.bandwidth_limit ? `${size(s.bandwidth_limit)}/s` : "no limit") },
        {
          title: "Used by",
          cell: ({ used_by: users }) => [prose(users.slice(0, namedUsers).join(", ") || "–"),
            users.length > namedUsers && ` and ${users.length - namedUsers} more`],
        },
      ],
      actions: (s) => [
        adminButton("Test", () => test(s), { about: s.name }),
        adminButton("Change", () => change(s), { about: s.name }),
        adminButton("Remove", () => remove(s), { about: s.name, danger: true }),
      ],
    })),
    tier(status),
    schedules(scheduled, ctx),
  ],
};

function tier({ nodes, cold_bytes: cold }) {
  const tiered = nodes.filter((n) => n.tier?.url);
  const sum = (field) => tiered.reduce((all, n) => all + n.tier[field], 0);
  return tiered.length > 0 && card("Store for cold data",
    h("p", h("code", tiered[0].tier.url)),
    facts([["Cold data", size(cold)], ["To the store", `${size(sum("upload_rate"))}/s`],
      ["From the store", `${size(sum("fetch_rate"))}/s`], ["Reads that wait", sum("waiting_reads")]]),
    nodes.map((n) => n.tier?.problem && notice("error", `Node ${n.id}: `, prose(n.tier.problem))));
}

const settings = (withKeys, s) => [
  { name: "access_key", label: "Access key", required: true, when: withKeys },
  {
    name: "secret_key", label: "Secret key", type: "password", required: true, when: withKeys,
    blame: /refuses the keys/, hint: "The command reads both from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.",
  },
  {
    name: "store_key", label: "Key file", type: "file", parse: smallFile, blame: /store.key/,
    hint: s ? "Empty: its encryption stays as it is." : prose("Encrypts the backups. `firn store-key new` makes one."),
  },
  {
    name: "bandwidth_limit", label: "Bandwidth", placeholder: "none", hint: "Bytes a second for each gateway, as 50M.",
    value: s?.bandwidth_limit ? exactSize(s.bandwidth_limit) : "",
    parse: (text) => (text === "none" ? 0 : parseSize(text.replace(/\/s$/, ""))),
  },
  { ...authoritiesField, when: withKeys },
];

const storeCommand = (t, ...words) => [t.authorities && ["env", `AWS_CA_BUNDLE=${t.authorities.name}`],
  "firn", "store", words, flag("--store-key", t.store_key.name)];

const request = async (v) => ({
  bandwidth_limit: v.bandwidth_limit ?? 0,
  store_key: await base64(v.store_key),
  credentials: v.access_key
    ? { access_key: v.access_key, secret_key: v.secret_key, authorities: await base64(v.authorities) } : undefined,
});

const warnings = ({ silent }, v) => [
  ...silent.map((id) => `Gateway ${id} does not answer: test the store again when it is back.`),
  v.store_key && "Keep a copy of the key away from the servers and the bucket. Without it, no backup can be read.",
].filter(Boolean).map((text) => notice("warning", text));

const verdict = (r, v) => [
  r.passed.length > 0 && notice("ok", `These gateways can list, write and read it: ${r.passed.join(", ")}.`),
  !r.store.may_delete && notice("info", "Its keys may not delete, so the cluster prunes no backups there."),
  warnings(r, v),
];

const verdictIfNotable = (r, v) => warnings(r, v).length > 0 && verdict(r, v);

const add = () => ({
  title: "Add a store", submit: "Test and add",
  intro: "Every gateway tests the store first. The cluster keeps its keys, and never shows them.",
  fields: [
    { name: "name", label: "Name", required: true, placeholder: "offsite" },
    {
      name: "url", label: "URL", required: true, blame: /file:\/\/\/|s3:\/\/[A-Z]/,
      hint: "s3://BUCKET/PREFIX?endpoint=https://HOST:PORT, or file:///FOLDER if all gateways share it.",
    },
    ...settings((t) => /^\s*s3:/i.test(t.url)),
  ],
  command: (t) => storeCommand(t, "add", t.name || "NAME", t.url || "URL", flag("--bandwidth", t.bandwidth_limit)),
  run: async (v) => post("/v1/stores", { name: v.name, url: v.url, ...await request(v) }),
  result: verdictIfNotable, done: (r) => `Added the store ${r.store.name}`,
});

const change = (s) => ({
  title: `Change ${s.name}`,
  fields: [s.url.startsWith("s3:") && { name: "keys", label: "Replace its keys for S3", type: "checkbox" },
    ...settings((t) => t.keys, s)],
  command: (t) => storeCommand(t, "set", s.name, "--bandwidth", t.bandwidth_limit || "none", t.keys && "--credentials"),
  run: async (v) => patch(url`/v1/stores/${s.name}`, await request(v)),
  result: verdictIfNotable, done: `Changed ${s.name}`,
});

const test = (s) => ({
  title: `Test ${s.name}`, submit: "Test", intro: "A small object is written, read by every gateway, and deleted.",
  command: ["firn", "store", "test", s.name], run: () => post(url`/v1/stores/${s.name}/test`, {}), result: verdict,
});

const remove = (s) => ({
  title: `Remove ${s.name}`, submit: "Remove", confirm: s.name,
  intro: [h("p", `The cluster forgets the store and its keys. Its backups stay in ${s.url}.`),
    s.encrypted && h("p", h("strong", "They can then be read only with your own copy of the key file."))],
  command: ["firn", "store", "rm", s.name], run: () => del(url`/v1/stores/${s.name}`), done: `Removed ${s.name}`,
});
