// Which snapshots and backups the cluster makes by itself.
import { adminButton, button } from "../lib/action.js";
import { get, post } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ago, exactAge } from "../lib/format.js";
import { href } from "../lib/router.js";
import { session } from "../lib/session.js";
import { pageSize, pageToken, search, table } from "../lib/table.js";
import { badge, card, notice, prose, tabs, volumeLink } from "../lib/ui.js";
import { change, current } from "./volume-actions.js";

export async function loadSchedules(ctx) {
  const { q, only } = ctx.query;
  const [page, usual] = await Promise.all([
    get("/v1/search/volumes", { search: q, only, page_size: pageSize, page_token: pageToken(ctx, "schedules") }),
    session.mayMonitor && get("/v1/policies/default"),
  ]);
  return { ...page, usual };
}

const rhythm = (p) => `to ${p.store} every ${exactAge(p.every_seconds)}`;
const keeping = (p) => `keeping ${p.keep || "all"}`;

export const schedules = ({ volumes, next_page_token: next, found, usual, partial }, ctx) => card("Schedules",
  { actions: usual && adminButton("Default for new volumes", () => setPolicy(usual)) },
  usual && h("p.dim", "New volumes are ", usual.store ? `backed up ${rhythm(usual)}, ${keeping(usual)}.`
    : "not backed up."),
  h("div.toolbar", tabs(ctx, "only", [["", "All"], ["scheduled", "Scheduled"], ["not_backed_up", "Not backed up"]]),
    search(ctx, "Find a volume")),
  partial ? notice("error", "etcd does not answer, so the schedules are unknown.") : table(ctx, {
    id: "schedules", label: "Schedules", rows: volumes, next, total: found, key: (v) => v.id, empty: "No volumes.",
    columns: [
      { title: "Volume", cell: (v) => volumeLink(v.name) },
      { title: "Snapshots", cell: (v) => (v.schedule || "none").replaceAll(",", ", ") },
      {
        title: "Backups",
        cell: ({ backup_policy: p }) => (!p ? "none" : [rhythm(p), h("small.remark",
          p.add_only ? "never pruned: the keys cannot delete" : keeping(p), p.group && `, in the group ${p.group}`)]),
      },
      { title: "Last backup", cell: lastBackup },
    ],
    actions: (v) => [
      v.backup_policy && button("Back up now", () => backUp(v), { about: v.name }),
      button("Snapshots", () => setSchedule(v), { about: v.name }),
      adminButton("Backups", () => setPolicy(v.backup_policy, v), { about: v.name }),
    ],
  }));

function lastBackup({ backups, backup_policy: p }) {
  const b = backups.find((one) => one.by_policy) ?? backups[0];
  if (!b) return "never";
  return [
    b.taken ? ago(b.taken) : "none yet", " ", b.running && badge("running", "info"),
    b.state !== "ok" && badge(b.lost || b.state, b.state === "overdue" ? "warning" : "error"),
    p?.damage && badge("damaged", "error"),
    [b.error, p?.damage, p?.upkeep_error].map((text) => text && h("small.remark", prose(text))),
  ];
}

export const backUp = (volume) => ({
  title: `Back up ${volume.name} now`, submit: "Back up", intro: `The backup goes to ${volume.backup_policy.store}.`,
  command: ["firn", "volume", "backup", volume.name],
  run: (_, { id }) => post("/v1/jobs", { kind: "backup", name: volume.id, id }), done: `${volume.name} is backed up`,
});

export function setSchedule(volume) {
  const action = change([volume]);
  return { ...action, fields: action.fields.filter((field) => field.name === "schedule") };
}

const unless = (word, text) => (text.toLowerCase() === word ? "" : text);

// setPolicy changes the policy of a volume or, without one, the default for new volumes.
export async function setPolicy(now, volume) {
  const stores = (await get("/v1/stores")).stores.filter((s) => !s.temporary || s.name === now?.store);
  const when = (t) => t.store_name;
  // Rules also hit the backups that the store has already, even those that the cluster does not know of.
  const prunes = (v, p) => volume && unless("all", v.keep) && (v.keep !== p?.keep || v.store_name !== p.store);
  return {
    title: `Backups of ${volume?.name ?? "new volumes"}`,
    intro: !stores.length ? h("p", "There is no store yet. ", h("a", { href: href("stores") }, "Add one"), " first.")
      : !volume && "Existing volumes stay as they are.",
    fields: [
      {
        name: "store_name", label: "Store", type: "select", value: now?.store || stores[0]?.name,
        options: [...stores.map((s) => s.name), ["", "none: no backups"]],
      },
      {
        name: "every_seconds", label: "Every", type: "age", required: true, when, blame: /every/,
        value: exactAge(now?.every_seconds || 86400), hint: "Such as 15min, 6h or 1d.",
      },
      {
        name: "keep", label: "Keep", value: now?.keep, placeholder: "all", when, blame: /keep|hourly/,
        hint: "24h,7d,12m keeps the newest backup of each of 24 hours, 7 days and 12 months.",
      },
      volume && {
        name: "group", label: "Group", value: now?.group, placeholder: "none", when, blame: /group/,
        hint: "The volumes of a group are backed up as they are at one instant.",
      },
    ],
    preview: (v) => prunes(v, now) &&
      notice("warning", `Its backups in ${v.store_name} that these rules do not keep will be deleted for good.`),
    confirm: (v) => prunes(v, now) && volume.name,
    command: (t) => ["firn", "volume", volume ? ["set", volume.name] : "default", `backup=${t.store_name || "none"}`,
      t.store_name && [`every=${t.every_seconds}`, `keep=${t.keep || "all"}`,
        (t.group || now?.group) && `group=${t.group || "none"}`]],
    async run(v) {
      if (volume && !prunes(v, now) && prunes(v, (await current([volume]))[0].backup_policy)) {
        throw new Error("Its rules were changed meanwhile, and these could delete backups. Open this dialog again.");
      }
      return post("/v1/policies", {
        ...volume ? { volume_ids: [volume.id] } : { for_new_volumes: true },
        store_name: v.store_name,
        ...v.store_name &&
          { every_seconds: v.every_seconds, keep: unless("all", v.keep), group: volume && unless("none", v.group) },
      });
    },
    done: `The backups of ${volume?.name ?? "new volumes"} are set`,
  };
}
