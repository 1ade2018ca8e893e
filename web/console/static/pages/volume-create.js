// The ways to a new volume.
import { button } from "../lib/action.js";
import { APIError, get, post, upload, url } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count, duration, size } from "../lib/format.js";
import { command, empty, notice } from "../lib/ui.js";
import { flagsOf, limits, nameField, newReplicas } from "./volume-settings.js";

const created = (v) => `Created ${v.name}: ${size(v.size_bytes)}, ${count(v.replicas, "replica")}`;

function create() {
  const settings = [
    newReplicas,
    ...limits.map((field) => ({ ...field, more: true, placeholder: field.text(0) })),
    {
      name: "block_size", setting: "block-size", label: "Block size", type: "select", parse: Number, more: true,
      options: [["", "512"], "4096"], hint: "It cannot be changed later",
    },
  ];
  return {
    title: "Create a volume",
    submit: "Create",
    fields: [nameField, {
      name: "size_bytes", label: "Size", type: "size", required: true, blame: /\bsize\b/,
      hint: "Such as 10G or 1.5T. Only what is written takes space.",
    }, ...settings],
    command: (t) => ["firn", "volume", "create", t.name || "NAME", t.size_bytes || "SIZE", flagsOf(settings, t)],
    run: (values, { id }) => post("/v1/volumes", values, {}, id),
    done: created,
    result: (v) => v.waits && notice("warning", `Volume ${v.name} is there, but reads and writes wait: ${v.waits}.`),
  };
}

// A browser may send the whole file before it looks at a refusal.
async function checkFree(name) {
  try {
    await get(url`/v1/volumes/${name}`);
  } catch (error) {
    if (error.status === 404) return;
    throw error;
  }
  const message = `there is a volume ${name} already, which stays as it is: choose another name`;
  throw new APIError(409, { code: "exists", field: "name", message });
}

function uploadImage() {
  const settings = [newReplicas, {
    name: "format", setting: "format", label: "Format", type: "select", parse: String,
    options: [["", "Automatic"], "raw", "qcow2"], hint: "The command also reads vmdk, vhdx, vhd and vdi.",
  }, {
    name: "template", setting: "template", label: "Keep it read-only, as a template for clones", type: "checkbox",
  }];
  const suggest = (input) => {
    // The gateway sees only the content, and the guest of a raw disk can make that look like qcow2.
    input.format = /\.(raw|qcow2)$/.exec(input.file.name?.toLowerCase())?.[1] ?? "";
    input.name ||= input.file.name?.replace(/\.\w+$/, "").replace(/[^\w.-]+/g, "-").replace(/^[-_.]+/, "") ?? "";
  };
  return {
    title: "Upload a disk image",
    submit: "Upload",
    intro: "The image becomes a new volume, as large as the disk in it. Keep this page open until it is done.",
    fields: [
      { name: "file", label: "Image", type: "file", required: true, changed: suggest }, nameField, ...settings,
    ],
    command: (t) => ["firn", "volume", "import", t.file ? `./${t.file.name}` : "FILE", t.name || "NAME",
      flagsOf(settings, t)],
    async run({ file, name, ...query }, { progress, signal }) {
      progress(0, file.size, "Starting");
      await checkFree(name);
      const began = performance.now();
      return upload(url`/v1/volumes/${name}/image`, query, file, signal, (sent) => {
        const rate = (1000 * sent) / (performance.now() - began);
        const pace = rate > 0 ? ` · ${size(rate)}/s · ${duration((file.size - sent) / rate)} left` : "";
        if (sent < file.size) progress(sent, file.size, `${size(sent)} of ${size(file.size)}${pace}`);
        else progress(0, 0, "All is sent. The gateway is writing the volume.");
      });
    },
    done: created,
  };
}

export const createButtons = () => [
  button("Upload image", uploadImage), button("Create volume", create, { primary: true }),
];

export const firstVolume = () => empty("Create your first volume",
  h("p", "A volume is a disk that Linux, QEMU or any iSCSI initiator can attach. " +
    "Start with an empty one, or upload a disk image."),
  h("div.buttons", createButtons()),
  command("firn volume create demo 10G"));
