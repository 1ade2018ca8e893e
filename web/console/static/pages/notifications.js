// The channels that get a message when a problem begins and ends.
import { adminButton } from "../lib/action.js";
import { del, get, post, url } from "../lib/api.js";
import { flag } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { ago, count, exactAge } from "../lib/format.js";
import { table } from "../lib/table.js";
import { badge, card, empty, notice, prose } from "../lib/ui.js";
import { authoritiesField, base64 } from "./key-files.js";
import { forMonitors } from "./rights.js";

const isMail = (c) => c.kind === "mail";
const isHeartbeat = (c) => c.kind === "heartbeat";

export default forMonitors({
  title: "Notifications",
  every: 10,
  load: () => get("/v1/channels"),
  actions: () => adminButton("Add channel", add, { primary: true }),
  view: ({ channels, sender }, ctx) => [
    card(null, table(ctx, {
      id: "channels", label: "Channels", rows: channels, key: (c) => c.name, columns,
      empty: empty("Nobody hears of problems yet",
        h("p", "Add a channel, and get one message when a problem begins and one when it ends.")),
      actions: (c) => [adminButton("Test", () => test(c), { about: c.name }),
        adminButton("Remove", () => remove(c), { about: c.name, danger: true })],
    }), channels.length > 0 && sender && h("p.dim", `Gateway ${sender} sends for the cluster.`)),
    channels.length > 0 && !channels.some(isHeartbeat) &&
      notice("info", "A cluster that is wholly dead sends nothing. Add a heartbeat, so that a watcher notices."),
  ],
});

const columns = [
  { title: "Channel", cell: (c) => [c.name, h("small", c.kind)] },
  { title: "Goes to", cell: (c) => [c.server, h("small.remark", c.to.join(", "))] },
  {
    title: "Sends",
    cell: (c) => (isHeartbeat(c) ? `a sign of life every ${exactAge(c.every_seconds)}`
      : `${c.errors_only ? "errors" : "errors and warnings"} that last ${exactAge(c.delay_seconds)}`),
  },
  {
    title: "State",
    cell: (c) => [c.failure ? badge("failing", "error") : badge("ok", "ok"),
      c.waiting > 0 && badge(`${count(c.waiting, "message")} waiting`, "warning"), h("small.remark", prose(c.failure))],
  },
  { title: "Last message", cell: (c) => ago(c.last_sent) },
];

const addresses = (text) => text.split(",").map((one) => one.trim()).filter(Boolean);

const add = () => ({
  title: "Add a channel", submit: (t) => (t.no_test ? "Add" : "Test and add"),
  fields: [
    { name: "name", label: "Name", required: true },
    {
      name: "kind", label: "Kind", type: "select",
      options: [["mail", "Mail"], ["slack", "Slack"], "ntfy", ["webhook", "Webhook with plain JSON"],
        ["heartbeat", "Heartbeat: a regular sign of life"]],
    },
    {
      name: "url", label: "URL", required: true, blame: /\bURL\b/,
      hint: "https://…, or for mail smtp://HOST (STARTTLS) or smtps://HOST. Only its host is ever shown again.",
    },
    { name: "to", label: "To", required: true, when: isMail, parse: addresses, hint: "Separate them by commas." },
    { name: "user", label: "User", when: (t) => t.kind !== "slack" },
    { name: "secret", label: "Password or token", type: "password", when: (t) => t.kind !== "slack" },
    { name: "errors_only", label: "Leave out warnings", type: "checkbox", when: (t) => !isHeartbeat(t) },
    { name: "every_seconds", label: "Every", type: "age", placeholder: "1min", when: isHeartbeat, blame: /--every/ },
    { name: "from", label: "From", when: isMail, more: true, hint: "Empty: the first recipient." },
    {
      name: "delay_seconds", label: "Delay", type: "age", placeholder: "1min", more: true, blame: /--delay/,
      when: (t) => !isHeartbeat(t), hint: "How long a problem must last, or be gone.",
    },
    authoritiesField,
    { name: "no_test", label: "Send no test message", type: "checkbox", more: true },
  ],
  command: (t) => ["firn", "notify", "add", t.name || "NAME", t.url || "URL", "--kind", t.kind,
    addresses(t.to).map((to) => ["--to", to]), flag("--from", t.from), flag("--user", t.user),
    t.secret && ["--secret-file", "-"], t.errors_only && "--errors-only", flag("--delay", t.delay_seconds),
    flag("--every", t.every_seconds), flag("--ca", t.authorities.name), t.no_test && "--no-test"],
  run: async (v) => post("/v1/channels", { ...v, authorities: await base64(v.authorities) }),
  done: (c) => `Added the channel ${c.name}`,
});

const test = (c) => ({
  title: `Test ${c.name}`, submit: "Send a test message", command: ["firn", "notify", "test", c.name],
  run: () => post(url`/v1/channels/${c.name}/test`), done: `${c.server} has accepted a test message`,
});

const remove = (c) => ({
  title: `Remove ${c.name}`, submit: "Remove", confirm: c.name,
  intro: "The cluster forgets its URL, its secrets and the messages that wait for it.",
  command: ["firn", "notify", "rm", c.name], run: () => del(url`/v1/channels/${c.name}`), done: `Removed ${c.name}`,
});
