// Who has changed what, and who was refused. The filters are in the address, so that it can be passed on.
import { get } from "../lib/api.js";
import { flag } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { count, time } from "../lib/format.js";
import { table } from "../lib/table.js";
import { badge, card, command, notice, prose } from "../lib/ui.js";
import { forAdmins } from "./rights.js";

const usual = "100";
const filters = [
  ["who", "Who"],
  ["volume", "Volume"],
  ["kind", "Kind", [["", "all"], ["change"], ["automatic"], ["failure"], ["refusal"], ["connection"]]],
  ["since", "Within", [["", "any time"], ["1h", "an hour"], ["1d", "a day"], ["7d", "a week"], ["30d", "30 days"]]],
  ["last", "At most", [["", usual], ["500"], ["2000"]]],
];
const tones = { ok: "ok", failed: "error", refused: "error", "would-refuse": "warning" };

export default forAdmins({
  title: "Audit",
  every: 60, // the gateway reads the whole log
  actions: (_, ctx) => h("button", { type: "button", onclick: ctx.refresh }, "Refresh"),
  load: ({ query: { who, volume, kind, since, last } }) =>
    get("/v1/audit", { who, volume, kind, within_seconds: since || null, limit: last || usual }),
  view: ({ entries, silent_gateways: silent }, ctx) => [
    silent.map((id) => notice("warning", `The latest entries of gateway ${id} may be missing: see its own log.`)),
    card(null,
      h("div.filters", { role: "search" }, filters.map((spec) => filter(ctx, ...spec))),
      table(ctx, {
        id: "audit", label: "Audit log", rows: entries.toReversed(), key: (e) => e.id, empty: "No entry matches.",
        columns: [
          { title: "Time", cell: (e) => h("time.stamp", { datetime: e.time, title: e.time }, time(e.time)) },
          { title: "Who", cell: (e) => [e.who, h("small.remark", e.from)] },
          { title: "Action", cell: (e) => [e.action, h("small.remark", e.door, e.server && ` at ${e.server}`)] },
          { title: "Volume", cell: (e) => e.volume },
          {
            title: "Result",
            cell: (e) => [badge(e.result, tones[e.result]), e.count > 1 && h("small.remark", count(e.count, "time"))],
          },
          { title: "Detail", cell: (e) => [e.detail, e.error].map((t) => t && h("small.remark", prose(t))) },
        ],
      }),
      command(["firn", "audit", filters.map(([name]) => flag(`--${name}`, ctx.query[name])),
        !ctx.query.last && ["--last", usual]])),
  ],
});

function filter(ctx, name, label, options) {
  const id = `audit-${name}`;
  const props = { id, value: ctx.query[name] ?? "", onchange: (e) => ctx.setQuery({ [name]: e.target.value.trim() }) };
  return h("div", h("label", { for: id }, label),
    options ? h("select", props, options.map(([value, text]) => h("option", { value }, text ?? value)))
      : h("input", { ...props, type: "text", autocapitalize: "off", spellcheck: "false" }));
}
