// Shared file systems. Formatting, serving and mounting happen on other machines, so those dialogs give commands.
import { button } from "../lib/action.js";
import { del, get, post, url } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, exactSize, parseSize, size } from "../lib/format.js";
import { href } from "../lib/router.js";
import { pageSize, pageToken, table } from "../lib/table.js";
import { badge, card, empty, meter, notice, prose } from "../lib/ui.js";

const ending = ".fs";
const tones = { serving: "ok", standby: "info", waiting: "warning", gone: "error" };
const elsewhere = prose("A machine that has not joined the cluster also needs `--api` and certificates.");

export default {
  title: "Shared files",
  every: 5,
  async load(ctx) {
    const [{ status }, page] = await Promise.all([get("/v1/summary"),
      get("/v1/search/volumes", { search: ending, page_size: pageSize, page_token: pageToken(ctx, "files") })]);
    const rows = page.volumes.filter((v) => v.name.toLowerCase().endsWith(ending)).map((volume) => {
      const servers = status.file_systems.find((f) => f.volume_id === volume.id)?.servers ?? [];
      const serving = servers.find((s) => s.role === "serving");
      return { name: volume.name.slice(0, -ending.length), volume, servers, serving };
    });
    return { rows, next: page.next_page_token, partial: page.partial || status.partial };
  },
  actions: () => button("How to create one", create, { reads: true }),
  view: ({ rows, next, partial }, ctx) => (partial
    ? notice("error", "etcd does not answer, so the file systems are unknown.")
    : card(null, table(ctx, {
      id: "files", label: "File systems", rows, next, key: (f) => f.volume.id, columns,
      empty: empty("No file system yet",
        h("p", "Many hosts can mount a file system at once. One machine serves it over NFS, and others stand by.")),
      actions: (f) => [
        button("Serve", () => serve(f), { about: f.name, reads: true }),
        button("Mount", () => mount(f), { about: f.name, reads: true }),
        button("Grow", () => grow(f), { about: f.name }),
        button("Remove", () => remove(f), { about: f.name, danger: true }),
      ],
    }))),
};

const columns = [
  {
    title: "File system",
    cell: ({ name, volume }) => [h("a", { href: href("volumes", volume.name) }, name),
      h("small", count(volume.snapshots, "snapshot"))],
  },
  {
    title: "Servers",
    cell: ({ servers, serving }) => [
      !serving && badge("not served", "warning"),
      servers.map((s) => h("div.remark", badge(s.role, tones[s.role]), " ", s.host,
        h("small.remark", prose(s.problem)))),
      serving && !servers.some((s) => s.role === "standby") && h("small", "none stands by"),
    ],
  },
  {
    title: "Space",
    cell: ({ name, volume, serving: s }) => (!s?.size_bytes ? size(volume.size_bytes) : [
      meter(s.size_bytes - s.free_bytes, s.size_bytes, `Fill of ${name}`, s.free_bytes < s.size_bytes / 20 && "error"),
      h("small", `${size(s.free_bytes)} free of ${size(s.size_bytes)}`)]),
  },
  {
    title: "Use",
    cell: ({ serving: s }) => s && [`${count(s.hosts, "host")}, ${count(s.open_files, "open file")}`,
      h("small.remark", `${size(s.received_rate)}/s in, ${size(s.sent_rate)}/s out`)],
  },
];

const create = () => ({
  title: "Create a file system",
  intro: ["Run this on a machine that has mkfs.xfs. It needs no root. ", elsewhere],
  fields: [{ name: "name", label: "Name", value: "home" },
    { name: "size", label: "Size", value: "100G", hint: "At least 300M. It can grow, but not shrink." }],
  command: (t) => ["firn", "fs", "create", t.name || "NAME", t.size || "SIZE"],
});

const serve = ({ name }) => ({
  title: `Serve ${name}`,
  intro: ["Run this as root on two machines. One serves, and the other stands by. ", elsewhere],
  fields: [{ name: "listen", label: "Listen at", value: ":7420", hint: "Each file system needs a port of its own." }],
  command: (t) => ["firn", "fs", "serve", name, "--listen", t.listen || "ADDRESS"],
});

const mount = ({ name }) => ({
  title: `Mount ${name}`,
  intro: ["Run this as root on each host. ", elsewhere],
  fields: [{ name: "folder", label: "Folder", value: `/mnt/${name}` },
    { name: "read_only", label: "Read-only", type: "checkbox" }],
  command: (t) => ["firn", "fs", "mount", name, t.folder || "FOLDER", t.read_only && "--read-only"],
});

const grow = ({ name, volume }) => ({
  title: `Grow ${name}`, submit: "Grow", confirm: name,
  intro: "Its server follows within seconds. A file system can never shrink again.",
  fields: [{
    name: "size_bytes", label: "Size", required: true, value: exactSize(volume.size_bytes),
    parse(text) {
      if (parseSize(text) >= volume.size_bytes) return parseSize(text);
      throw new Error(`${name} has ${size(volume.size_bytes)}, and a file system cannot shrink: ` +
        "create a smaller one, and copy the files");
    },
  }],
  command: (t) => ["firn", "fs", "resize", name, t.size_bytes || "SIZE"],
  run: (v) => post(url`/v1/volumes/${volume.id}/resize`, v), done: (v) => `${name} has ${size(v.size_bytes)} now`,
});

const remove = ({ name, volume }) => ({
  title: `Remove ${name}`, submit: "Move to the trash", danger: true,
  intro: `Unmount it everywhere and stop its servers first. The trash keeps ${volume.name} for a day.`,
  command: ["firn", "fs", "rm", name],
  run: () => del(url`/v1/volumes/${volume.name}`, { id: volume.id }), done: `${volume.name} is in the trash`,
});
