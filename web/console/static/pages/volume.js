// A volume's page.
import { button } from "../lib/action.js";
import { get, post, url } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ago, count, duration, number, size } from "../lib/format.js";
import { aside } from "../lib/page.js";
import { href } from "../lib/router.js";
import { badge, card, facts, grid, notice, prose, stat, stats, volumeLink } from "../lib/ui.js";
import { activityCharts } from "./charts.js";
import { volumeBadges, volumeButtons } from "./volume-actions.js";
import { dataMap } from "./volume-map.js";
import { job } from "./volume-points.js";
import { backupPageSize, timeline } from "./volume-timeline.js";

async function storedBackups(id, pages) {
  let backups = [];
  let page;
  do {
    page = await get(url`/v1/volumes/${id}/backups`, { page_size: backupPageSize, page_token: page?.next_page_token });
    backups = backups.concat(page.backups);
  } while (--pages && page.next_page_token);
  return { ...page, backups };
}

async function load(ctx) {
  const details = await get(url`/v1/volumes/${ctx.params.name}/details`);
  const { volume: v, users } = details;
  if (ctx.state.id !== v.id) Object.assign(ctx.state, { id: v.id, parts: {}, backupPages: 1, changes: 0 });
  const { backupPages, changes } = ctx.state;
  const used = users.length > 0 || v.clients > 0;
  aside(ctx, "map", used ? 15 : 60, [v.size_bytes, v.used_bytes, v.cold_bytes, v.attached_to, used, changes],
    () => get(url`/v1/volumes/${v.id}/map`));
  aside(ctx, "activity", used ? 10 : 60, [v.attached_to, used], () => get("/v1/activity", { history: v.id }));
  aside(ctx, "backups", 600, [v.backups, v.backup_policy, backupPages, changes],
    () => storedBackups(v.id, backupPages));
  return details;
}

function notices(v) {
  return [
    v.waits && notice("warning", "It waits: ", prose(v.waits)),
    v.reverting_to && notice("warning", `It cannot be used until its revert to ${v.reverting_to} has ended. If `,
      h("a", { href: href("jobs") }, "the job"), " has stopped, revert it again."),
    v.restoring_from && notice("info", "It can be used, while ", h("a", { href: href("jobs") }, "a job"),
      ` copies its data from ${v.restoring_from}.`),
    v.snapshots_need && notice("info", `Some of its snapshots still need ${v.snapshots_need}.`),
    v.standby?.problem && notice("warning", prose(v.standby.problem)),
    v.backups.map((b) => [
      b.error && notice("warning", `A backup to ${b.store} failed ${ago(b.failed)}: `, prose(b.error)),
      b.lost && notice("error", `Its last backup in ${b.store} is ${b.lost}.`),
    ]),
    v.backup_policy?.damage && notice("error", prose(v.backup_policy.damage)),
    v.backup_policy?.upkeep_error && notice("warning", prose(v.backup_policy.upkeep_error)),
  ];
}

function figures(v) {
  const policy = v.backup_policy;
  const taken = Math.max(0, ...v.backups.map((b) => (b.lost ? 0 : b.taken)));
  return stats(
    stat("Size", size(v.size_bytes), count(v.replicas, "replica")),
    stat("Space used", size(v.used_bytes == null ? null : v.used_bytes + (v.cold_bytes ?? 0)),
      v.parent ? `shares the rest with ${v.parent}`
        : v.snapshot_bytes > 0 && `${size(v.snapshot_bytes)} only for snapshots`),
    stat("Snapshots", number(v.snapshots), v.schedule === "none" ? "no schedule" : v.schedule),
    stat("Last backup", taken ? ago(taken) : "none",
      policy ? `to ${policy.store}, every ${duration(policy.every_seconds)}` : "no schedule", href("stores")));
}

function detach(v) {
  return {
    title: `Detach ${v.name}`,
    submit: "Detach",
    intro: ({ force }) => (force ? notice("error", "Its hosts lose what they have not yet written.")
      : h("p", `Gateway ${v.attached_to || v.kept_by} gives the volume up, unless hosts are connected.`)),
    fields: [{ name: "force", label: "Cut off connected hosts", type: "checkbox" }],
    confirm: ({ force }) => force && v.name,
    command: (t) => ["firn", "detach", v.name, t.force && "--force"],
    run: (values) => post(url`/v1/volumes/${v.id}/detach`, values),
    done: `Detached ${v.name}`,
  };
}

function release(v) {
  return {
    title: `Release ${v.name}`,
    submit: "Release",
    intro: notice("error", "This cuts off all its hosts for good. They lose what they have not yet written."),
    confirm: v.name,
    command: ["firn", "volume", "release", v.name],
    run: () => post(url`/v1/volumes/${v.id}/release`),
    done: `${v.name} is free`,
  };
}

function use({ volume: v, users, attach }) {
  const each = (names) => names.length > 0 && names.map((name) => h("div", h("bdi", name)));
  const actions = [
    (v.attached_to || v.kept_by) && button("Detach", () => detach(v)),
    users.length + v.exclusive_to.length > 0 && button("Release", () => release(v), { danger: true }),
  ];
  return card("Who uses it", { id: "users", actions }, facts([
    ["Hosts", each(users) || (v.attached_to || v.kept_by ? "none reported" : "none")],
    ["Gateway", v.attached_to || v.kept_by || "not attached"],
    ["Reserved for", each(v.exclusive_to)],
    ...attach.iscsi_targets.map((t) => [`iSCSI, LUN ${t.lun}`, h("a", { href: href("iscsi") }, t.name)]),
  ]));
}

function family({ volume: v, family: all, more_relatives: more }, ctx) {
  const branch = (parent) => {
    const clones = all.filter((r) => r.parent_id === parent);
    return clones.length > 0 && h("ul", clones.map((r) => h("li", { key: r.id },
      r.id === v.id ? h("strong", { "aria-current": true }, r.name)
        : r.in_trash ? [r.name, " ", badge("in the trash")] : volumeLink(r.name),
      r.snapshot && h("small", ` from @${r.snapshot}`), branch(r.id))));
  };
  const flatten = () => job(ctx, v, "flatten", ["volume", "flatten"], "Flatten",
    `This copies what it still reads from ${v.parent}, while it stays in use. It cannot share that data again, ` +
    "and its next backup is a full one.", { confirm: v.name });
  return card("Family", { id: "family", actions: v.parent && button("Flatten", flatten) },
    all.length > 1 ? h("div.family", branch(""))
      : h("p.dim", v.parent ? `It is a clone of ${v.parent}.` : "No clones. You can make one from any snapshot."),
    more > 0 && h("p.dim", `and ${count(more, "more clone")}`));
}

function activity({ value, error }) {
  return card("Latency and throughput", { id: "activity" },
    error && notice("warning", prose(error.message)),
    value?.gateways.map((g) => g.problem && notice("warning", `Gateway ${g.gateway} is missing here: ${g.problem}`)),
    value ? activityCharts(value.gateways) : !error && h("p.dim", "Loading…"));
}

function settings({ volume: v, tiered }) {
  const after = v.tier_after_seconds;
  return card("Settings", facts([
    ["Quota", v.quota_bytes ? size(v.quota_bytes) : "none"],
    ["Requests", v.iops_limit ? `up to ${number(v.iops_limit)}/s` : "no limit"],
    ["Bandwidth", v.bandwidth_limit ? `up to ${size(v.bandwidth_limit)}/s` : "no limit"],
    tiered && ["Cold after", after < 0 ? "never" : after ? duration(after) : "the cluster's default"],
    ["Block size", size(v.block_size)],
    ["UUID", h("code", v.id)],
  ]));
}

export default {
  title: (ctx) => ctx.params.name,
  load,
  actions: ({ volume }) => [volumeBadges(volume), volumeButtons(volume)],
  view: (details, ctx) => [
    notices(details.volume),
    figures(details.volume),
    dataMap(details, ctx.state.parts.map, ctx),
    activity(ctx.state.parts.activity),
    timeline(details, ctx.state.parts.backups, ctx),
    grid(use(details), family(details, ctx)),
    settings(details),
  ],
};
