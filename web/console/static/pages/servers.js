// Servers, or separate nodes, with their disks; what moves between them; etcd and the gateways.
import { get, optional } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ago, count, duration, nanos, number, percent, size } from "../lib/format.js";
import { table } from "../lib/table.js";
import { badge, card, facts, grid, meter, notice, progress, prose, stat, stats, tabs } from "../lib/ui.js";
import { forMonitors } from "./rights.js";
import { addButtons, diskButtons, nodeButtons, scrubButtons, serverButtons, shortID } from "./server-actions.js";

const soon = 14 * 86400; // seconds within which a full disk is marked

export default forMonitors({
  title: "Servers",
  every: 5,
  async load(ctx) {
    const [summary, list, scrubs] = await Promise.all([
      get("/v1/summary"),
      ctx.state.separate ? null : optional(get("/v1/servers")),
      ctx.query.tab === "scrubbing" ? get("/v1/scrubs") : null,
    ]);
    ctx.state.separate = !list;
    return { ...summary, servers: list?.servers, scrubs: scrubs?.disks };
  },
  actions: ({ servers, status }) => addButtons(servers, status.nodes),
  view: (data, ctx) => [
    data.status.partial ? notice("error", "etcd does not answer, so nodes and disks are unknown.") : totals(data),
    tabs(ctx, "tab", [["disks", "Disks"], ["scrubbing", "Scrubbing"]]),
    data.scrubs ? scrubbing(data, ctx)
      : [moves(data, ctx), machines(data, ctx), grid(etcd(data, ctx), gateways(data.status, ctx))],
  ],
});

const sum = (rows, field) => rows.reduce((all, row) => all + row[field], 0);
const serverOf = ({ servers }, node) => servers?.find((s) => s.nodes.includes(node));
const placeOf = (data, node) => serverOf(data, node)?.name ?? `node ${node}`;

function totals(data) {
  const { servers, room, status: { nodes } } = data;
  const disks = nodes.flatMap((n) => n.disks);
  const [taken, space] = [sum(disks, "taken_bytes"), sum(disks, "room_bytes")];
  const up = servers ? servers.filter((s) => s.state === "up") : nodes.filter((n) => n.alive);
  const free = room.findLast((r) => r.replicas <= 3);
  return stats(
    stat(servers ? "Servers up" : "Nodes up", `${up.length} of ${(servers ?? nodes).length}`,
      count(disks.length, "disk")),
    stat("Filled", percent(taken, space), `${size(taken)} of ${size(space)}`),
    stat("Room for new data", size(free?.bytes), free && `with ${count(free.replicas, "replica")}`),
    stat("First disk full", ...forecast(data)));
}

const fullIn = (seconds) => (seconds > 0 ? `in ${duration(seconds)}` : "now");

function forecast({ disks, full_in_seconds: seconds }) {
  const watched = Math.max(0, ...disks.map((d) => d.observed_seconds));
  const pace = watched > 0 && `at the pace of the last ${duration(watched)}`;
  if (seconds != null) return [fullIn(seconds), pace];
  return pace ? ["not in sight", pace] : ["–", "no forecast yet"];
}

const reasons = {
  lost: "replaces a lost replica", drain: "drain", zone: "into another zone", balance: "evens out the disks",
  added: "one more replica", behind: "had fallen behind",
};

function moves(data, ctx) {
  const { repairs, backlog } = data.status;
  if (!repairs.length && !backlog) return null;
  const left = (seconds) => (seconds > 0 ? `, ${duration(seconds)} left` : "");
  return card("Data on the move",
    backlog && h("p", `Still to move or add: ${count(backlog.replicas, "replica")} with about ${size(backlog.bytes)}`,
      left(backlog.left_seconds), "."),
    table(ctx, {
      id: "moves", label: "Replicas being copied", empty: "Waiting for the next copy.",
      rows: repairs.toSorted((a, b) => (b.state === "copying") - (a.state === "copying")),
      key: (r) => `${r.group}/${r.replica}`,
      columns: [
        { title: "Group", cell: (r) => r.group },
        { title: "Why", cell: (r) => reasons[r.reason] ?? r.reason },
        { title: "Leaves", cell: (r) => r.replaces_node > 0 && placeOf(data, r.replaces_node) },
        { title: "Goes to", cell: (r) => placeOf(data, r.node) },
        {
          title: "Progress",
          cell: (r) => (r.total_chunks === 0 ? r.state : progress(r.done_chunks, r.total_chunks,
            `${size(r.bytes)} of ${size(r.total_bytes)}${left(r.left_seconds)}`)),
        },
      ],
    }));
}

function machines(data, ctx) {
  const { nodes, partial } = data.status;
  const ofServer = (s) => {
    const own = nodes.filter((n) => s.nodes.includes(n.id));
    const state = badge(s.state, { up: "ok", down: "error" }[s.state] ?? "warning");
    return card([s.name, " ", state, " ", drainBadge(s.draining, s.replicas)],
      { key: s.name, actions: serverButtons(s) },
      facts([["Host", s.host], ["Address", s.address], ["Replicas", s.replicas], ["etcd", s.etcd],
        ["Copy of etcd", s.etcd_copied > 0 && ago(s.etcd_copied)], ["Version", s.version]]),
      !partial && disksOf(s.name, own, data, ctx));
  };
  const ofNode = (n) => {
    const state = !n.alive ? badge("down", "error") : n.answered ? badge("up", "ok") : badge("no answer", "warning");
    return card([`node ${n.id} `, state, " ", drainBadge(n.draining, n.answered && n.given_replicas + n.replicas)],
      { key: n.id, actions: nodeButtons(n) },
      facts([["Address", n.addr], ["Zone", n.zone], ["Replicas", n.answered && n.replicas],
        ["Leads", n.answered && count(n.leaders, "group")]]),
      disksOf(`node ${n.id}`, [n], data, ctx));
  };
  return [data.servers?.map(ofServer), nodes.filter((n) => !serverOf(data, n.id)).map(ofNode)];
}

const drainBadge = (draining, replicas) => draining && badge(replicas === 0 ? "drained" : "draining", "info");
const diskState = (d) => (d.failed ? "failed" : d.state || "unknown");
const diskTones = { ok: "ok", filling: "warning", slow: "warning", full: "error", failed: "error" };

function disksOf(name, nodes, data, ctx) {
  const trendOf = (d) => data.disks.find((t) => t.id === d.id) ?? {};
  return [
    nodes.map((n) => [
      n.missing_replicas > 0 &&
        notice("error", `Node ${n.id} lacks ${n.missing_replicas} of ${count(n.given_replicas, "replica")}.`),
      n.halted_replicas > 0 &&
        notice("error", `Node ${n.id} has halted ${count(n.halted_replicas, "replica")}: `, prose(n.halted_reason)),
    ]),
    h("div.disks", table(ctx, {
      id: `disks-${name.replace(" ", "-")}`, label: `Disks of ${name}`, empty: "No disks.", key: (d) => d.id,
      rows: nodes.flatMap((node) => node.disks.map((d) => ({ ...trendOf(d), ...d, node }))),
      columns: [
        {
          title: "Disk",
          cell: (d) => [h("code", { title: d.id }, shortID(d.id)), data.servers && h("small", `node ${d.node.id}`)],
        },
        {
          title: "State",
          cell: (d) => [
            badge(diskState(d), diskTones[diskState(d)]), drainBadge(d.draining && !d.node.draining),
            d.corrupt_reads > 0 && badge(count(d.corrupt_reads, "damaged read"), "warning"),
            h("small.remark", prose(d.reason)),
          ],
        },
        { title: "Fill", cell: fill },
        { title: "Read latency", num: true, cell: (d) => nanos(d.read_nanoseconds) },
        { title: "Write latency", num: true, cell: (d) => nanos(d.write_nanoseconds) },
        { title: "Full", num: true, cell: growth },
      ],
      actions: diskButtons,
    })),
  ];
}

function fill(d) {
  if (!d.room_bytes) return `unknown, of ${size(d.capacity_bytes)}`;
  return [
    meter(d.taken_bytes, d.room_bytes, `Fill of disk ${shortID(d.id)}`, d.state !== "ok" && diskTones[d.state]),
    h("small", `${percent(d.taken_bytes, d.room_bytes)} of ${size(d.room_bytes)}`),
  ];
}

function growth({ full_in_seconds: seconds, growth_bytes_per_day: daily, observed_seconds: watched }) {
  if (seconds == null) return watched ? "not in sight" : "–";
  return [seconds < soon ? badge(fullIn(seconds), "warning") : fullIn(seconds),
    daily > 0 && h("small.remark", `+${size(daily)} a day`)];
}

function etcd({ status }, ctx) {
  return card("etcd", table(ctx, {
    id: "etcd", label: "Members of etcd", rows: status.etcd_members, key: (m) => m.addr,
    empty: status.partial ? "It does not answer." : "It answers, and names no other members.",
    columns: [
      { title: "Member", cell: (m) => [m.name, h("small", m.addr)] },
      { title: "Role", cell: (m) => (m.leader ? "leader" : m.learner ? "learner" : "voter") },
      { title: "State", cell: (m) => badge(m.state, { up: "ok", down: "error", "no leader": "error" }[m.state]) },
    ],
  }));
}

function gateways(status, ctx) {
  return card("Gateways", table(ctx, {
    id: "gateways", label: "Gateways that run", rows: status.gateways, key: (g) => g.id, empty: "Unknown.",
    columns: [
      { title: "Gateway", cell: (g) => [g.id, g.id === status.gateway && h("small", "serves this page")] },
      { title: "NBD", cell: (g) => g.nbd_addr || "off" },
      { title: "iSCSI", cell: (g) => g.iscsi_addr || "off" },
    ],
  }));
}

function scrubbing(data, ctx) {
  const known = (cell) => (d) => d.state !== "unknown" && cell(d);
  const damage = (d) => (d.damaged + d.last_damaged + d.unrepaired === 0 ? "none" : [
    d.unrepaired > 0 && badge(`${number(d.unrepaired)} not repaired`, "error"),
    h("small.remark", `${number(d.damaged)} in this pass, ${number(d.last_damaged)} in the last`)]);
  return card("Scrubbing", { actions: scrubButtons("", data.scrubs) },
    h("p.dim", "Nodes read all their data within two weeks, and repair from other replicas what has rotted."),
    table(ctx, {
      id: "scrubs", label: "Scrubbing by disk", rows: data.scrubs, key: (d) => d.disk,
      columns: [
        { title: "Disk", cell: (d) => [h("code", shortID(d.disk)), h("small", placeOf(data, d.node))] },
        {
          title: "State",
          cell: (d) => [badge(d.state, { paused: "warning", fast: "info", steady: "ok" }[d.state]),
            h("small.remark", prose(d.problem))],
        },
        {
          title: "This pass",
          cell: known((d) => progress(d.checked_bytes, d.total_bytes || 1, [size(d.checked_bytes), " of ",
            size(d.total_bytes), d.left_seconds > 0 && `, ${duration(d.left_seconds)} left`])),
        },
        { title: "Last pass", cell: (d) => ago(d.last_ended) },
        { title: "Damage", cell: known(damage) },
      ],
      actions: (d) => scrubButtons(d.disk, [d]),
    }));
}
