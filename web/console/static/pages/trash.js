import { adminButton, button } from "../lib/action.js";
import { get, post, url } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, size } from "../lib/format.js";
import { pageSize, pageToken, table } from "../lib/table.js";
import { card, empty, notice } from "../lib/ui.js";
import { describe, listed } from "./volume-actions.js";
import { nameField } from "./volume-settings.js";

const kept = "Removed volumes stay here for a day, or less if disks fill up.";

const restore = ({ volume, was }) => ({
  title: `Restore ${was}`,
  submit: "Restore",
  intro: "The volume comes back with its data, snapshots and settings.",
  fields: [{ ...nameField, name: "new_name", value: was }],
  command: (t) => ["firn", "trash", "restore", volume.name, t.new_name !== was && t.new_name],
  run: (values) => post(url`/v1/trash/${volume.name}/restore`, values),
  done: (v) => `${v.name} is back`,
});

// The request names what the dialog has listed: without names, it would also delete what has come since.
async function destroy(one) {
  const { volumes } = await get("/v1/previews/empty-trash", { names: one?.volume.name });
  if (!volumes.length) throw new Error("The trash has nothing that can be deleted.");
  return {
    title: one ? `Delete ${one.was}` : "Empty the trash",
    submit: "Delete for good",
    intro: notice("error", "This deletes for good:", listed(volumes.map((t) => describe(t.volume, t.was)))),
    confirm: one?.was ?? "empty",
    command: ["firn", "trash", "empty", one?.volume.name],
    run: () => post("/v1/trash/empty", { names: volumes.map((t) => t.volume.name) }),
    done: (answer) => `Deleted ${count(answer.volumes.length, "volume")}`,
  };
}

export default {
  title: "Trash",
  load: (ctx) => get("/v1/trash", { page_size: pageSize, page_token: pageToken(ctx, "trash") }),
  actions: ({ volumes }) => volumes.length > 0 &&
    adminButton("Empty the trash", () => destroy(), { danger: true }),
  view: (data, ctx) => card(null, data.volumes.length > 0 && h("p.dim", kept), table(ctx, {
    id: "trash", label: "Trash", rows: data.volumes, key: (t) => t.volume.id, next: data.next_page_token,
    columns: [
      { title: "Name", cell: (t) => [t.was, h("small", t.volume.name)] },
      { title: "Size", num: true, cell: (t) => size(t.volume.size_bytes) },
      { title: "Data", num: true, cell: (t) => size(t.volume.used_bytes) },
      { title: "Deleted in", num: true, cell: (t) => `${t.hours} h` },
    ],
    actions: (t) => [
      button("Restore", () => restore(t), { about: t.was }),
      adminButton("Delete", () => destroy(t), { about: t.was, danger: true }),
    ],
    empty: empty("The trash is empty", h("p", kept)),
  })),
};
