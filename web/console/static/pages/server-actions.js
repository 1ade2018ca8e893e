// Inviting, draining, scrubbing and removing servers, nodes and disks.
import { adminButton, button } from "../lib/action.js";
import { del, get, post, url } from "../lib/api.js";
import { flag } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { count, duration, size } from "../lib/format.js";
import { command, notice, prose } from "../lib/ui.js";

export const shortID = (id) => id.slice(0, 8);

export const addButtons = (servers, nodes) => (servers ? adminButton("Invite", invite, { primary: true })
  : button("Add a node", () => addNode(nodes), { reads: true }));

const invite = () => ({
  title: "Invite a machine", submit: "Invite",
  intro: "An invitation is good for one machine and one hour. The first one opens this server's ports to others.",
  fields: [
    {
      name: "role", label: "It joins as", type: "select",
      options: [["server", "a server, which stores data"], ["attach", "a client, which attaches volumes"],
        ["admin", "a client that also runs commands"]],
    },
    { name: "name", label: "Name", hint: "Its name in grants. Empty: a new one.", when: (t) => t.role !== "server" },
    {
      name: "grant", label: "Role", type: "select", when: (t) => t.role === "attach",
      options: [["", "use all volumes"], "none", "viewer", "read", "use", "backup", "owner"],
    },
    {
      name: "pattern", label: "Volumes", placeholder: "*",
      when: (t) => t.role === "attach" && t.grant && t.grant !== "none",
    },
    {
      name: "address", label: "Address of this server", blame: /address/,
      hint: "HOST, HOST:PORT or a network at which the machine reaches it. Empty: the server chooses.",
    },
  ],
  command: (t) => ["firn", "invite", t.role !== "server" && "--client", t.role === "admin" && "--admin",
    flag("--name", t.name), flag("--role", t.grant), flag("--pattern", t.pattern), flag("--address", t.address)],
  run: (v) => post("/v1/invitations", v),
  result: (r) => [
    h("p", `Within ${duration(r.valid_seconds)}, run this on a machine that reaches ${r.address}. It is shown once.`),
    command(["firn", "join", r.token]),
    h("p.dim", r.name ? `The client will be called ${r.name}.`
      : prose("If Firn does not run there yet, write `firn up --join` in place of `firn join`.")),
  ],
});

const addNode = (nodes) => ({
  title: "Add a node",
  intro: "Separate nodes need no invitation. Run this on the new machine, with certificates like those of the others.",
  fields: [
    { name: "id", label: "Number", value: Math.max(0, ...nodes.map((n) => n.id)) + 1, hint: "One never used before." },
    { name: "etcd", label: "Endpoints of etcd" },
    { name: "listen", label: "Address", placeholder: "HOST:PORT" },
    { name: "disk", label: "Disk", hint: "A folder or a device." },
  ],
  command: (t) => ["firn", "node", flag("--id", t.id), "--etcd", t.etcd || "URL", "--listen", t.listen || "HOST:PORT",
    "--disk", t.disk || "FOLDER"],
});

function drainButton(about, draining, argv, send) {
  if (draining) {
    return adminButton("Stop draining", () => ({
      title: `Stop draining ${about}`, submit: "Stop draining",
      intro: "It keeps the replicas that it still has, and takes new ones.",
      command: [argv, "--undo"], run: () => send({ undo: true }), done: `${about} takes replicas again`,
    }), { about });
  }
  return adminButton("Drain", () => ({
    title: `Drain ${about}`, submit: "Drain",
    intro: "Its replicas move to other machines, while volumes stay in use.",
    async preview() {
      const { replicas, bytes } = await send({ dry_run: true });
      return notice("info", count(replicas, "replica"), bytes > 0 && ` with ${size(bytes)}`, " will move.");
    },
    command: argv, run: () => send({}), done: `${about} is being drained`,
  }), { about });
}

// removal lists what would be lost, and refuses if that has grown by the time that the name is typed.
function removal({ losses, remove, forcible, ...action }) {
  return {
    ...action, submit: "Remove",
    fields: [forcible && { name: "force", label: "Also if volumes lose data for good", type: "checkbox" }],
    async preview() {
      const lost = await losses();
      const list = h("ul", lost.map((text) => h("li", text)));
      return { lost, view: lost.length > 0 && notice("error", "These volumes need it:", list) };
    },
    async run(v, { previewed }) {
      if (v.force && (await losses()).some((text) => !previewed.lost.includes(text))) {
        throw new Error("More volumes need it by now, so nothing was removed. Open this dialog again to see them.");
      }
      return remove(v);
    },
  };
}

export function serverButtons(s) {
  const path = url`/v1/servers/${s.nodes[0]}`; // another server's host may be called like this server
  const about = s.name;
  return [
    s.state === "up" && button("Safe to stop?", () => ({
      title: `May ${about} be stopped now?`, command: ["firn", "server", "can-stop", about],
      preview: () => get(`${path}/can-stop`).then(() => notice("ok", "Yes. Volumes and etcd go on without it.")),
    }), { about, reads: true }),
    drainButton(about, s.draining, ["firn", "server", "drain", about], (how) => post(`${path}/drain`, how)),
    adminButton("Remove", () => removal({
      title: `Remove ${about}`, confirm: about, forcible: s.state === "down", done: `${about} is removed`,
      intro: [`${about} (${s.host}) is removed for good, and its data is never used again.`,
        s.self && " It serves this page: open the console of another server afterwards."],
      command: (t) => ["firn", "server", "rm", about, t.force && "--force"],
      losses: async () => (await del(path, { dry_run: true, force: true })).lost_volumes
        .map((name) => `${name} loses data, or its majority`),
      remove: (v) => del(path, v),
    }), { about, danger: true }),
  ];
}

export function nodeButtons({ id, draining }) {
  const about = `node ${id}`;
  return [
    drainButton(about, draining, ["firn", "node", "drain", id], (how) => post("/v1/drains", { node: id, ...how })),
    adminButton("Remove", () => ({
      title: `Remove ${about}`, submit: "Remove", confirm: about,
      intro: "The cluster forgets the node. Drain it and stop it first.",
      command: ["firn", "node", "rm", id], run: () => del(url`/v1/nodes/${id}`), done: `${about} is removed`,
    }), { about, danger: true }),
  ];
}

export function diskButtons({ id: disk, draining, node }) {
  const about = `disk ${shortID(disk)}`;
  return [
    !node.draining &&
      drainButton(about, draining, ["firn", "disk", "drain", disk], (how) => post("/v1/drains", { disk, ...how })),
    adminButton("Remove", () => removal({
      title: `Remove ${about}`, confirm: shortID(disk), forcible: true, done: `${about} is removed`,
      intro: `This gives up a disk of node ${node.id} for good, even if it returns later.`,
      command: (t) => ["firn", "disk", "rm", disk, t.force && "--force"],
      async losses() {
        const { lost, at_risk: atRisk } = await get("/v1/previews/remove-disk", { disk, force: true });
        return [...lost.map((v) => `${v.name} loses data for good`),
          ...atRisk.map((v) => `${v.name} loses data unless the nodes that are down return`)];
      },
      remove: (v) => del(url`/v1/disks/${disk}`, v),
    }), { about, danger: true }),
  ];
}

// An empty disk means all.
export function scrubButtons(disk, scrubs) {
  const about = disk ? `disk ${shortID(disk)}` : "all disks";
  const order = (label, verb, intro) => adminButton(label, () => ({
    title: `Scrubbing of ${about}`, submit: label, intro, command: ["firn", "disk", "scrub", verb, disk],
    run: () => post(`/v1/scrubs/${verb}`, { disk }), done: intro,
  }), { about });
  return [
    order("Scrub now", "start", "All data is checked, as fast as clients allow."),
    scrubs.some((d) => d.state !== "paused") && order("Pause", "pause", "Scrubbing rests until it is resumed."),
    scrubs.some((d) => d.state === "paused") && order("Resume", "resume", "Scrubbing goes on where it was paused."),
  ];
}
