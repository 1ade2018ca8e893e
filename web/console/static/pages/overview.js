import { get, optional } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, duration, number, percent, size } from "../lib/format.js";
import { summary } from "../lib/frame.js";
import { aside } from "../lib/page.js";
import { href } from "../lib/router.js";
import { session } from "../lib/session.js";
import { badge, card, command, empty, facts, grid, meter, prose, stat, stats, volumeLink } from "../lib/ui.js";
import { activityCharts } from "./charts.js";
import { problemView } from "./problems.js";
import { createButtons, firstVolume } from "./volume-create.js";

const mostRows = 5;
const asideSeconds = 30;

const sum = (items, field) => items.reduce((total, item) => total + item[field], 0);

function health({ status: { problems, backlog, repairs }, more_problems: more, advice }) {
  const tone = problems.some((p) => p.severity === "error") ? "error" : problems.length ? "warning" : "ok";
  const title = {
    ok: "The cluster is healthy", warning: "The cluster works, but needs attention",
    error: "The cluster is not healthy",
  }[tone];
  const moving = backlog?.replicas || repairs.length;
  return h("section.card.health", { style: { "--verdict": `var(--${tone})` } },
    h("h2", title),
    problems.length > 0 && h("ul.problems", problems.map(problemView)),
    more > 0 && h("p", prose(`\`firn health\` lists ${number(more)} more.`)),
    moving > 0 && h("p", h("a", { href: href("servers") }, `Copying ${count(moving, "replica")}`),
      backlog?.left_seconds > 0 && `, about ${duration(backlog.left_seconds)} left`),
    advice.length > 0 &&
      h("details", h("summary", "Advice on access"), advice.map((text) => h("p.dim", prose(text)))));
}

function figures({ status: { nodes, gateways }, totals, room, full_in_seconds: fullIn }) {
  const usual = room.find((r) => r.replicas === 3) ?? room[0];
  return stats(
    stat("Volumes", number(totals.volumes), `${number(totals.attached)} attached`, href("volumes")),
    stat("Room for new data", size(usual?.bytes), [
      usual && `with ${count(usual.replicas, "replica")}`, fullIn != null && `, full in ${duration(fullIn)}`,
    ], href("servers")),
    stat("Nodes up", `${nodes.filter((n) => n.alive).length} of ${nodes.length}`, count(gateways.length, "gateway"),
      href("servers")),
    stat("Backed up", `${number(totals.backed_up)} of ${number(totals.volumes)}`,
      count(totals.snapshots, "snapshot"), href("stores")));
}

const bar = (name, text, filled) => h("div", h("div.toolbar", h("span", name), h("small", text)), filled);

function capacity({ status, totals }) {
  const nodes = status.nodes.map((node) =>
    ({ ...node, taken: sum(node.disks, "taken_bytes"), room: sum(node.disks, "room_bytes") }));
  const fill = ({ taken, room }) => (room ? taken / room : 1);
  if (nodes.length > mostRows) nodes.sort((a, b) => fill(b) - fill(a));
  return card("Disks", { actions: h("a", { href: href("servers") }, "All servers") },
    nodes.slice(0, mostRows).map(({ id, alive, disks, taken, room }) => bar(
      [`Node ${id} `, !alive && badge("down", "error")],
      room ? `${size(taken)} of ${size(room)} · ${percent(taken, room)}` : "unknown",
      meter(taken, room, `Fill of node ${id}`, disks.some((disk) => disk.state !== "ok") && "warning"))),
    facts([
      ["Size of all volumes", size(totals.size_bytes)],
      ["Their data, one copy", size(totals.used_bytes)],
      ["In the object store", status.cold_bytes > 0 && size(status.cold_bytes)],
      ["In the trash",
        status.trash_volumes > 0 && h("a", { href: href("trash") }, count(status.trash_volumes, "volume"))],
    ]));
}

function largest(volumes) {
  return card("Volumes with the most data", { actions: h("a", { href: href("volumes") }, "All volumes") },
    volumes.map((v) => bar(volumeLink(v.name),
      v.parent ? `${size(v.used_bytes)} of its own, a clone` : `${size(v.used_bytes)} of ${size(v.size_bytes)}`,
      meter(v.used_bytes, v.size_bytes, `Data of ${v.name}`))));
}

const activity = ({ value, error }) => card("Reads and writes of all volumes",
  value && !error ? activityCharts(value.gateways) : h("p.dim", error?.message ?? "Loading…"));

const firstNode = () => empty("Start a storage node",
  h("p", "This gateway has no disks to store volumes on. Run this on a machine that has some."),
  command("firn node --id 1 --etcd URL --disk DIR"));

export default {
  title: "Overview",
  // Health waits for nothing else. Someone whose role is for some volumes sees only those.
  async load(ctx) {
    const find = () => get("/v1/search/volumes", { order: "used", page_size: mostRows });
    const cluster = session.mayMonitor && await optional(summary());
    if (!cluster) return find();
    const { totals } = cluster;
    aside(ctx, "largest", asideSeconds, totals, find);
    aside(ctx, "activity", asideSeconds, totals.attached, () => get("/v1/activity", { history: "" }));
    return { cluster, total: totals.volumes };
  },
  actions: ({ total }) => total > 0 && createButtons(),
  view({ cluster, total, volumes }, { state: { parts } }) {
    if (!cluster) return total ? largest(volumes) : card(null, firstVolume());
    const { status } = cluster;
    return [
      health(cluster),
      !status.partial && [
        !total && card(null, status.nodes.length ? firstVolume() : firstNode()),
        figures(cluster),
        total > 0 && [activity(parts.activity), grid(capacity(cluster), largest(parts.largest.value?.volumes ?? []))],
      ],
      h("small", `Firn ${status.version} · gateway ${status.gateway} · cluster ${status.cluster_id}`),
    ];
  },
};
