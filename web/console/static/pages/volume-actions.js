// Changes to one volume or several. They go by UUID: a name may pass to another volume while a dialog is open.
import { button } from "../lib/action.js";
import { del, get, patch, post, url } from "../lib/api.js";
import { lines } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { count, parseSize, size } from "../lib/format.js";
import { groups } from "../lib/frame.js";
import { go, href } from "../lib/router.js";
import { badge, notice } from "../lib/ui.js";
import { attach } from "./volume-attach.js";
import { limits, nameField, replicas } from "./volume-settings.js";

const mostListed = 20;

const names = (volumes) => volumes.map((v) => v.name);
const called = (volumes) => (volumes.length === 1 ? volumes[0].name : count(volumes.length, "volume"));
const onPageOf = (volume) => location.hash.split("?")[0] === href("volumes", volume.name);

const list = (items) => h("ul", items.map((item) => h("li", item)));

export const listed = (items) => [list(items.slice(0, mostListed)), items.length > mostListed &&
  h("details", h("summary", `and ${items.length - mostListed} more`), list(items.slice(mostListed)))];

export const describe = (v, name = v.name) =>
  `${name} (${size(v.size_bytes)}${v.snapshots ? `, with ${count(v.snapshots, "snapshot")}` : ""})`;

// One failure does not stop the others. Busy volumes are tried again after the others, which may be their clones.
async function changeEach(volumes, { progress, signal }, change) {
  if (volumes.length === 1) return change(volumes[0]);
  const failed = new Map();
  let done = 0;
  for (let left = volumes, before = -1; left.length && done > before;) {
    before = done;
    for (const volume of left) {
      if (signal.aborted) throw new Error(`canceled after ${done} of ${volumes.length}`);
      progress(done, volumes.length, `${done} of ${volumes.length} done`);
      try {
        await change(volume);
        failed.delete(volume);
        done++;
      } catch (error) {
        if (error.status === 401) throw error;
        failed.set(volume, error);
      }
    }
    left = left.filter((volume) => failed.get(volume)?.code === "busy");
  }
  if (!failed.size) return null;
  const reasons = [...failed].map(([volume, error]) => `\n${volume.name}: ${error.message}`).join("");
  throw new Error(`${failed.size} of ${volumes.length} volumes failed:${reasons}`);
}

// +SIZE counts from the size that the dialog shows, so a repeat does not grow a volume twice.
export function grow(volumes) {
  const parse = (text) => {
    const bytes = parseSize(text.replace(/^\+/, ""));
    return (volume) => bytes + (text[0] === "+" ? volume.size_bytes : 0);
  };
  return {
    title: `Grow ${called(volumes)}`,
    submit: "Grow",
    intro: ({ size_bytes: sizeOf }) => notice("info", "Grow the file system afterwards, on the host that uses it.",
      listed(volumes.map((v) => `${v.name}: ${size(v.size_bytes)}${sizeOf ? ` → ${size(sizeOf(v))}` : ""}`))),
    fields: [{
      name: "size_bytes", label: "New size", required: true, parse, blame: /\bsize\b|shrink/,
      hint: "Such as 200G, or +50G for that much more",
    }],
    command: (t) => lines(...volumes.map((v) => ["firn", "volume", "resize", v.name, t.size_bytes || "SIZE"])),
    run: ({ size_bytes: sizeOf }, how) => changeEach(volumes, how,
      (v) => post(url`/v1/volumes/${v.id}/resize`, { size_bytes: sizeOf(v) })),
    done: (v) => (v ? `${v.name} is ${size(v.size_bytes)} now` : `Grew ${called(volumes)}`),
  };
}

const settings = [
  replicas,
  {
    name: "schedule", setting: "snapshots", label: "Snapshot schedule", parse: String, text: (s) => s || "none",
    options: ["hourly:24,daily:7", "daily:7,weekly:4,monthly:12", "none"], blame: /schedule/,
    hint: "How many of each kind to keep: hourly:24,daily:7, or none",
  },
  {
    name: "read_only", setting: "read-only", label: "Read-only", type: "select", options: ["off", "on"],
    parse: (text) => text === "on", text: (on) => (on ? "on" : "off"),
  },
  ...limits.map((field) => ({ ...field, more: "open" })),
];

// planChange has the cluster check the settings, and tells what they delete and whom else they touch.
async function planChange(volumes, request) {
  const losses = [];
  const notes = [];
  for (const { id, name } of volumes) {
    const plan = await get(url`/v1/volumes/${id}/plan`, request);
    const note = (others, text) => others.length && notes.push(`${text}: ${others.join(", ")}`);
    // Volumes that share groups keep replicas for each other in their plans, until the last one changes.
    if (plan.removed_replicas || plan.volume.replicas > request.replicas) {
      losses.push(`replicas of ${name}, down to ${request.replicas}`);
    }
    if (plan.copy_bytes) notes.push(`The new copies for ${name} take ${size(plan.copy_bytes)}`);
    note(plan.copied_along, `These share groups with ${name}, and are copied along`);
    note(plan.thinned_along, `These share groups with ${name}, and keep only the replicas that they are set to`);
    note(plan.kept_for, `Some groups of ${name} keep more replicas for other volumes`);
    note(plan.weaker_ancestors, `Until ${name} is flattened, it depends on volumes with fewer replicas`);
    if (request.schedule) {
      const { snapshots } = await get("/v1/previews/set-schedule", { volume: id, schedule: request.schedule });
      losses.push(...snapshots.map((snapshot) => `snapshot ${name}@${snapshot.name}`));
    }
  }
  return {
    losses,
    view: [
      losses.length > 0 && notice("error", "This deletes for good:", listed(losses)),
      notes.length > 0 && notice("info", listed(notes)),
    ],
  };
}

// Only the settings that the user has changed are sent.
export function change(volumes) {
  const fields = settings.map((field) => {
    const [value, ...others] = new Set(volumes.map((v) => field.text(v[field.name])));
    if (!others.length) return { ...field, value, placeholder: "unchanged" };
    const options = field.type === "select" ? [["", "unchanged"], ...field.options] : field.options;
    return { ...field, value: "", placeholder: "unchanged", options };
  });
  const changed = (values) => fields.filter((f) => values[f.name] != null && f.text(values[f.name]) !== f.value);
  const request = (values) => Object.fromEntries(changed(values).map((f) => [f.name, values[f.name]]));
  return {
    title: `Change ${called(volumes)}`,
    fields,
    command(t) {
      const words = fields.filter((f) => t[f.name] && t[f.name] !== f.value).map((f) => `${f.setting}=${t[f.name]}`);
      return ["firn", "volume", "set", names(volumes), words.length ? words : "SETTING=VALUE"];
    },
    preview: (values) => changed(values).length > 0 && planChange(volumes, request(values)),
    confirm: (_, plan) => plan?.losses?.length > 0 && called(volumes),
    async run(values, how) {
      if (!changed(values).length) throw new Error("You have changed nothing yet.");
      const { losses } = await planChange(volumes, request(values));
      if (losses.some((text) => !how.previewed.losses.includes(text))) {
        throw new Error("This would delete more by now, so nothing was changed. Open this dialog again to see what.");
      }
      return changeEach(volumes, how, (v) => patch(url`/v1/volumes/${v.id}`, request(values)));
    },
    done: `Changed ${called(volumes)}`,
  };
}

function rename(volume) {
  return {
    title: `Rename ${volume.name}`,
    submit: "Rename",
    intro: volume.attached_to && notice("warning", `Clients that reconnect as ${volume.name}, such as QEMU, will not ` +
      "find this volume, and get any other that takes its name. Devices of firn attach stay."),
    fields: [{ ...nameField, name: "new_name", label: "New name", value: volume.name }],
    command: (t) => ["firn", "volume", "rename", volume.name, t.new_name || "NEW-NAME"],
    async run(values) {
      const renamed = await post(url`/v1/volumes/${volume.id}/rename`, values);
      if (onPageOf(volume)) location.replace(href("volumes", renamed.name));
    },
    done: (_, values) => `${volume.name} is called ${values.new_name} now`,
  };
}

// removed is called for each volume that has gone.
export function remove(volumes, removed) {
  const gone = new Set();
  const left = () => volumes.filter((v) => !gone.has(v));
  return {
    title: `Remove ${called(volumes)}`,
    submit: (t) => (t.now ? "Delete for good" : "Move to the trash"),
    danger: true,
    intro: ({ now }) => notice(now ? "error" : "warning",
      now ? "This deletes all data and snapshots for good:"
        : "What is in the trash is deleted after a day, or sooner if disks fill up. This goes there:",
      listed(left().map((v) => describe(v)))),
    fields: [{ name: "now", label: "Delete at once, without the trash", type: "checkbox" }],
    confirm: ({ now }) => now && called(left()),
    command: (t) => ["firn", "volume", "rm", names(left()), t.now && "--now"],
    run: ({ now }, how) => changeEach(left(), how, async (volume) => {
      const { name, id } = volume;
      await (now ? post(url`/v1/volumes/${name}/destroy`, { id }) : del(url`/v1/volumes/${name}`, { id }));
      gone.add(volume);
      removed?.(volume);
      if (onPageOf(volume)) go(href("volumes"));
    }),
    done: (_, { now }) => (now ? `Deleted ${called(volumes)}` : `Moved ${called(volumes)} to the trash`),
  };
}

// current returns the volumes as they are now, without those that are gone or in the trash.
export async function current(volumes, removed) {
  const found = [];
  for (const volume of volumes) {
    const page = await get("/v1/search/volumes", { search: volume.id });
    if (page.partial) throw new Error("etcd does not answer, so volumes cannot be changed now.");
    const now = page.volumes.find((v) => v.id === volume.id);
    if (now) found.push(now);
    else removed?.(volume);
  }
  if (!found.length) throw new Error(`Removed meanwhile: ${called(volumes)}`);
  return found;
}

// A row of the list has no Rename.
export function volumeButtons(volume, { row, removed } = {}) {
  const about = row && volume.name;
  return [
    button("Attach", () => attach(volume), { about, reads: true }),
    button("Grow", async () => grow(await current([volume])), { about }),
    button("Change", async () => change(await current([volume])), { about }),
    !row && button("Rename", () => rename(volume)),
    button("Remove", async () => remove(await current([volume]), removed), { about, danger: true }),
  ];
}

export function volumeBadges(v) {
  const among = (ids) => v.groups.some((id) => ids.has(id));
  return [
    among(groups.stuck) ? badge("no majority", "error") : among(groups.degraded) && badge("degraded", "warning"),
    v.state !== "ready" && badge(v.state, "warning"),
    v.unfinished && badge("unfinished", "warning"),
    v.reverting_to && badge("being reverted", "warning"),
    v.restoring_from && badge("restoring", "info"),
    v.standby && badge("standby", "info"),
    v.template ? badge("template", "info") : v.read_only && badge("read-only"),
    v.exclusive_to.length > 0 && badge("exclusive"),
    v.kept_by && badge(`not given back by ${v.kept_by}`, "warning"),
    v.most_replicas > 0 && v.least_replicas < v.replicas && badge("filling replicas", "info"),
    [...new Set(v.backups.map((b) => b.state))].map((state) => state !== "ok" && badge(`backup ${state}`, "warning")),
  ];
}
