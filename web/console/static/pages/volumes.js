import { button } from "../lib/action.js";
import { get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ago, count, number, size } from "../lib/format.js";
import { pageSize, pageToken, search, table } from "../lib/table.js";
import { badge, card, empty, meter, notice, volumeLink } from "../lib/ui.js";
import { change, current, grow, remove, volumeBadges, volumeButtons } from "./volume-actions.js";
import { createButtons, firstVolume } from "./volume-create.js";

const filters = [
  ["", "All volumes"], ["attached", "Attached"], ["detached", "Detached"], ["clones", "Clones"],
  ["templates", "Templates"], ["standbys", "Standbys"], ["backed_up", "Backed up"], ["not_backed_up", "Not backed up"],
];
const orders = [["", "By name"], ["size", "Largest first"], ["used", "Most data first"]];

function choice(ctx, key, label, options) {
  const oninput = ({ target }) => ctx.setQuery({ [key]: target.value });
  return h("select", { "aria-label": label, value: ctx.query[key] ?? "", oninput },
    options.map(([value, text]) => h("option", { value }, text)));
}

function usage(v) {
  if (v.used_bytes == null) return h("span.dim", "unknown");
  const stored = v.used_bytes + (v.cold_bytes ?? 0);
  if (!stored && v.parent) return h("small", "shared with its parent");
  if (!stored && v.restoring_from) return h("small", "still in its backup");
  return [
    meter(stored, v.size_bytes, `Data of ${v.name}`),
    h("small", size(stored), v.parent && " of its own", v.cold_bytes > 0 && `, ${size(v.cold_bytes)} cold`),
  ];
}

const lastBackup = (v) => Math.max(0, ...v.backups.filter((b) => !b.lost).map((b) => b.taken));

const columns = [
  { title: "Name", cell: (v) => [volumeLink(v.name), v.parent && h("small", `clone of ${v.parent}`)] },
  { title: "State", cell: (v) => [v.attached_to ? badge("attached", "ok") : badge("detached"), volumeBadges(v)] },
  { title: "Size", num: true, cell: (v) => size(v.size_bytes) },
  { title: "Data", cell: usage },
  { title: "Replicas", num: true, cell: (v) => v.replicas || "–" },
  { title: "Snapshots", num: true, cell: (v) => v.snapshots || "–" },
  { title: "Backup", num: true, cell: (v) => ago(lastBackup(v)) },
];

function selection(ctx, selected, removed, shown) {
  const hidden = selected.size - shown.filter((v) => selected.has(v.id)).length;
  const onAll = (action) => async () => action(await current([...selected.values()], removed), removed);
  const about = "selected volumes";
  const clear = () => {
    selected.clear();
    ctx.redraw();
  };
  return h("div.buttons.selection",
    h("strong", { role: "status" }, `${number(selected.size)} selected`,
      hidden > 0 && [" ", badge(`${number(hidden)} not shown here`, "warning")]),
    button("Grow", onAll(grow), { about }),
    button("Change", onAll(change), { about }),
    button("Remove", onAll(remove), { about, danger: true }),
    h("button", { onclick: clear, "aria-label": "Clear the selection" }, "Clear"));
}

const isEmpty = (found) => !found.total && !found.partial;

export default {
  title: "Volumes",
  load(ctx) {
    const { q, only, order } = ctx.query;
    return get("/v1/search/volumes",
      { search: q, only, order, page_size: pageSize, page_token: pageToken(ctx, "volumes") });
  },
  actions: (found) => !isEmpty(found) && createButtons(),
  view(data, ctx) {
    if (isEmpty(data)) return card(null, firstVolume());
    const selected = (ctx.state.selected ??= new Map());
    const removed = (volume) => selected.delete(volume.id);
    return [
      data.partial && notice("error", "etcd does not answer. Only the volumes at this gateway are listed."),
      card(null,
        h("div.toolbar",
          h("div.buttons", { role: "search" },
            search(ctx, "Find a volume"), choice(ctx, "only", "Show", filters), choice(ctx, "order", "Order", orders)),
          h("span.dim", { role: "status" },
            data.found < data.total && `${number(data.found)} of `, count(data.total, "volume"))),
        table(ctx, {
          id: "volumes", label: "Volumes", rows: data.volumes, key: (v) => v.id, columns, selected,
          next: data.next_page_token, total: data.found, actions: (v) => volumeButtons(v, { row: true, removed }),
          empty: empty("No volume matches", h("p", "Search for a part of a name, a UUID or a gateway.")),
        })),
      selected.size > 0 && selection(ctx, selected, removed, data.volumes),
    ];
  },
};
