// The map of where a volume's data lies: a row for each place, and a cell for each region.
import { button } from "../lib/action.js";
import { h } from "../lib/dom.js";
import { size } from "../lib/format.js";
import { card, notice, prose } from "../lib/ui.js";
import { job } from "./volume-points.js";

const leastPercent = 12; // so that a little data shows

// total stands in if the regions are unknown.
function row(map, label, colour, regions, total) {
  if (regions.length) total = regions.reduce((a, b) => a + b);
  const cell = (bytes, i) => {
    const from = i * map.region_bytes;
    const to = Math.min(from + map.region_bytes, map.size_bytes);
    const height = `${Math.min(100, Math.max(leastPercent, (100 * bytes) / (to - from)))}%`;
    return h("span", { title: `${size(from)} to ${size(to)}: about ${size(bytes)}` },
      bytes > 0 && h("span", { style: { height } }));
  };
  const spread = `${label}: data in ${regions.filter(Boolean).length} of ${regions.length} regions`;
  return h("div.map-row", { "data-place": colour },
    h("span", label), h("strong", total == null ? "not known" : size(total)),
    regions.length ? h("div.regions", { role: "img", "aria-label": spread }, regions.map(cell))
      : h("small.regions", "No map: a server does not answer, or has an older build."));
}

export function dataMap({ volume: v, tiered }, { value: map, error }, ctx) {
  const move = (label, kind, words, intro) => button(label, () => job(ctx, v, kind, words, label, intro));
  const actions = [
    move("Warm", "warm", ["cache", "warm"], "This reads its data into this gateway's cache, as far as there is room."),
    tiered && move("Offload", "offload", ["tier", "now"],
      "This moves all its data to the object store. It stays usable, but reads take longer."),
    tiered && move("Recall", "recall", ["tier", "recall"], "This brings its data back from the object store."),
  ];
  return card("Where its data lies", { id: "map", actions },
    error && notice("warning", prose(error.message)),
    !map ? !error && h("p.dim", "Loading…") : [
      h("div.map",
        row(map, "Memory", "memory", map.memory_bytes),
        row(map, "SSD cache", "ssd", map.ssd_bytes),
        row(map, "Disks", "disk", map.disk_bytes, v.used_bytes),
        row(map, "Object store", "store", map.cold_bytes, v.cold_bytes),
        h("div.map-row", { "aria-hidden": true },
          h("small.scale", [0, 0.5, 1].map((part) => h("span", size(part * map.size_bytes)))))),
      h("p", h("small", `An estimate. Memory and SSD hold copies at gateway ${map.gateway}.`,
        v.parent && ` What it shares with ${v.parent} is on that volume's map.`)),
    ]);
}
