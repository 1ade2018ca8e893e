// A volume's snapshots and backups on one time line, the newest first.
import { adminButton, button } from "../lib/action.js";
import { h } from "../lib/dom.js";
import { ago, count, size, time } from "../lib/format.js";
import { href } from "../lib/router.js";
import { badge, card, notice, prose } from "../lib/ui.js";
import { backUp, setPolicy } from "./schedules.js";
import { clone, removeSnapshot, restore, revert, takeSnapshot } from "./volume-points.js";

export const backupPageSize = 200;
const firstPoints = 10;
const morePoints = 50;

function snapshotPoint({ volume: v, family }, s) {
  const about = s.name;
  const clones = family.filter((r) => r.parent_id === v.id && r.snapshot === s.name).length;
  return {
    kind: "snapshot", key: s.id, at: s.created, name: s.name,
    notes: [
      badge("snapshot", "info"), s.state !== "ready" && badge(s.state, "warning"), s.expendable && badge("expendable"),
      s.store && badge("base of the next backup"), clones > 0 && badge("cloned"),
    ],
    buttons: s.state === "ready" && [
      button("Revert", () => revert(v, s), { about }),
      button("Clone", () => clone(s), { about }),
      button("Delete", () => removeSnapshot(s), { about, danger: true }),
    ],
  };
}

function backupPoint(v, b) {
  const name = `${b.id.slice(0, 8)} in ${b.store}`;
  return {
    kind: "backup", key: `${b.store} ${b.id}`, at: b.taken, name,
    notes: [
      badge("backup", "ok"), b.restore && h("small", ` added ${size(b.stored_bytes)}`),
      b.problem && notice(b.restore ? "warning" : "error", prose(b.problem)),
    ],
    buttons: b.restore && adminButton("Restore", () => restore(v, b), { about: name }),
  };
}

// A command may back up to a store that the cluster has no keys for. The cluster knows only the last such backup.
function reportedPoint(b) {
  return {
    kind: "backup", key: b.store, at: b.taken, name: b.store,
    notes: [
      badge("reported backup"),
      h("p", h("small", "It was not found in ", h("a", { href: href("stores") }, "the cluster's stores"),
        ". Add its store to restore it from here.")),
    ],
  };
}

// axis shows the gaps that a list hides.
function axis(points) {
  const first = points.at(-1).at;
  const span = Math.max(Date.now() / 1000, points[0].at, first + 1) - first;
  return h("div.time-axis", { "aria-hidden": true },
    h("div", points.map((p) => h("span.point", {
      "data-kind": p.kind, title: `${p.name}, ${time(p.at)}`, style: { left: `${(100 * (p.at - first)) / span}%` },
    }))),
    h("small.scale", h("span", time(first)), h("span", "now")));
}

export function timeline(details, { value: stored, error }, ctx) {
  const { volume: v, snapshots } = details;
  const backups = stored?.backups ?? [];
  const whole = stored && !stored.next_page_token && !stored.problems.length;
  const unlisted = (b) => whole && b.taken && !b.lost && !b.by_policy && !backups.some((o) => o.taken === b.taken);
  const points = [
    ...backups.map((b) => backupPoint(v, b)),
    ...v.backups.filter(unlisted).map(reportedPoint),
    ...snapshots.map((s) => snapshotPoint(details, s)).reverse(),
  ].sort((a, b) => b.at - a.at);
  const shown = ctx.state.points ?? firstPoints;
  const older = () => {
    document.querySelector(".timeline > :last-child")?.focus(); // so that Tab goes on to the older points
    ctx.state.points = shown + morePoints;
    ctx.state.backupPages = Math.ceil(ctx.state.points / backupPageSize);
    ctx.refresh();
  };
  const actions = [
    v.backups.some((b) => b.running) && badge("backup running", "info"),
    adminButton("Schedule backups", () => setPolicy(v.backup_policy, v)),
    v.backup_policy && button("Back up now", () => backUp(v)),
    button("Take snapshot", () => takeSnapshot(v, snapshots), { primary: true }),
  ];
  return card("Snapshots and backups", { id: "timeline", actions },
    [error?.message, ...stored?.problems ?? []].map((text) => text && notice("warning", prose(text))),
    points.length > 1 && axis(points),
    points.length > 0 && h("ol.timeline", points.slice(0, shown).map((p) => h("li", { key: p.key, tabindex: -1 },
      h("span.point", { "data-kind": p.kind }),
      h("div", time(p.at), h("small", ago(p.at))),
      h("div", h("strong", p.name), " ", p.notes),
      h("div.buttons", p.buttons)))),
    !stored && !error ? h("p.dim", "Looking for backups…") : !points.length && whole && h("p.dim", "None yet."),
    (points.length > shown || stored?.next_page_token) && h("div.pager",
      !stored?.next_page_token && count(points.length - shown, "older point"),
      h("button", { type: "button", onclick: older }, "Show older")));
}
