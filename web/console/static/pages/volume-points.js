// What can be done with a volume's snapshots and backups. Requests go by UUID, as in volume-actions.js.
import { get, post, put, url } from "../lib/api.js";
import { flag } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { size, time } from "../lib/format.js";
import { notice } from "../lib/ui.js";
import { nameField, replicas } from "./volume-settings.js";

const full = (snapshot) => `${snapshot.volume}@${snapshot.name}`;
const sameReplicas = { ...replicas, value: "", options: [["", "as the original"], ...replicas.options], more: true };

// job is the action that runs a job on a volume. Afterwards, the page loads its slow parts again.
export function job(ctx, v, kind, words, verb, intro, more) {
  return {
    title: `${verb} ${v.name}`,
    submit: verb,
    intro: h("p", intro),
    command: ["firn", words, v.name],
    run: (_, { id }) => post("/v1/jobs", { kind, name: v.id, id }),
    done: () => void ctx.state.changes++,
    ...more,
  };
}

export function takeSnapshot(v, snapshots) {
  const minute = time(Date.now() / 1000).replace(" ", "-").replaceAll(":", "");
  let value = minute;
  for (let n = 2; snapshots.some((s) => s.name === value); n++) value = `${minute}-${n}`;
  return {
    title: `Take a snapshot of ${v.name}`,
    submit: "Take snapshot",
    fields: [
      { name: "name", label: "Name", required: true, value, blame: /\bname\b|exists|already/ },
      { name: "expendable", label: "Remove it if disks fill up", type: "checkbox" },
    ],
    command: (t) => ["firn", "snapshot", "create", `${v.name}@${t.name || "NAME"}`, t.expendable && "--expendable"],
    run: ({ name, expendable }, { id }) => post("/v1/snapshots", { name: `${v.id}@${name}`, expendable }, {}, id),
    done: (snapshot) => `Took ${full(snapshot)}`,
  };
}

export function revert(v, snapshot) {
  return {
    title: `Revert ${v.name} to ${snapshot.name}`,
    submit: "Revert",
    intro: notice("warning", `${v.name} gets the content that it had at ${time(snapshot.created)}. No host may use ` +
      "it meanwhile. Its present state is kept as a new snapshot, so you can go back."),
    command: ["firn", "volume", "revert", full(snapshot)],
    run: (_, { id }) => post("/v1/jobs", { kind: "revert", name: `${v.id}@${snapshot.id}`, id }),
    done: ({ result }) => `Reverted ${v.name}. Its previous state is ${result.kept}`,
  };
}

export function clone(snapshot) {
  return {
    title: `Clone ${full(snapshot)}`,
    submit: "Clone",
    intro: h("p", "A clone is a new volume. It is ready at once, and takes space only for what is written to it."),
    fields: [
      { ...nameField, name: "volume" },
      { name: "size_bytes", label: "Size", type: "size", placeholder: size(snapshot.size_bytes), blame: /size|small/ },
      sameReplicas,
    ],
    command: (t) => ["firn", "volume", "clone", full(snapshot), t.volume || "NAME", flag("--size", t.size_bytes),
      flag("--replicas", t.replicas)],
    run: (values, { id }) => post(url`/v1/snapshots/${snapshot.id}/clone`, values, {}, id),
    done: (made) => `Created ${made.name}, a clone of ${made.parent}`,
  };
}

export function removeSnapshot(snapshot) {
  const names = [snapshot.id];
  return {
    title: `Delete ${full(snapshot)}`,
    submit: "Delete for good",
    intro: notice("error", "Snapshots do not go to the trash.",
      snapshot.store && " Without this one, the next backup has to read the whole volume."),
    async preview() {
      const [{ clones }] = (await get("/v1/previews/remove-snapshots", { names })).snapshots;
      return clones.length > 0 && notice("info", "Its clones keep their data, so its space is freed only after them.");
    },
    confirm: snapshot.name,
    command: ["firn", "snapshot", "rm", full(snapshot)],
    run: () => post("/v1/snapshots/remove", { names }),
    done: `Deleted ${full(snapshot)}`,
  };
}

export function restore(v, backup) {
  const { store, schedule } = backup;
  return {
    title: `Restore the backup of ${time(backup.taken)}`,
    submit: "Restore",
    intro: h("p", `This makes a new volume, and leaves ${v.name} as it is. You can use it at once, while a job ` +
      `copies its data from ${store}.`),
    fields: [{ ...nameField, value: `${v.name}-restored` }, sameReplicas],
    command: (t) => ["firn", "restore", store, v.id, "--at", backup.id.slice(0, 8), "--live",
      "--name", t.name || "NAME", flag("--replicas", t.replicas)],
    async run({ name, replicas: copies }, { id }) {
      const wanted = { ...backup.restore, name, replicas: copies || backup.restore.replicas };
      const { volume } = await post("/v1/restores", { store, volume: wanted }, {}, id);
      try {
        if (schedule && schedule !== "none") await put(url`/v1/volumes/${volume.id}/schedule`, { schedule });
      } catch (error) {
        throw new Error(`${name} can be used, but lacks its schedule ${schedule}: ${error.message}`);
      }
      return volume;
    },
    done: (made) => (made.waits ? `${made.name} cannot be used yet: ${made.waits}` : `${made.name} can be used now`),
  };
}
