// The commands that attach a volume.
import { get, url } from "../lib/api.js";
import { lines } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { href } from "../lib/router.js";
import { command, notice, prose } from "../lib/ui.js";

const hint = (text) => h("p", h("small", prose(text)));

// QEMU reads a doubled comma as a part of the value.
const qemuOptions = (options) => Object.entries(options).filter(([, value]) => value)
  .map(([name, value]) => `${name}=${String(value).replaceAll(",", ",,")}`).join(",");

function linux(volume, at) {
  const gateway = /[",]/.test(at.nbd_addr) ? `"${at.nbd_addr.replaceAll('"', '""')}"` : at.nbd_addr;
  return [
    h("h3", "Linux"),
    command(["sudo", "firn", "attach", volume.name, "--gateway", gateway,
      at.nbd_tls && ["--tls-ca", "DIR/ca-cert.pem"],
      at.nbd_client_certificate && ["--tls-cert", "DIR/client-cert.pem", "--tls-key", "DIR/client-key.pem"]]),
    hint(`The device is \`/dev/firn/${volume.name}\`.`),
    at.nbd_tls && hint("`DIR` is the folder with the host's certificates. A server, or a host that has run " +
      `\`firn join\`, needs only \`sudo firn attach ${volume.name}\`.`),
  ];
}

function qemu(volume, at) {
  const [, path] = /^unix:(.*)/s.exec(at.nbd_addr) ?? [];
  const [, host, port] = (!path && /^\[?(.*?)\]?:(\d+)$/s.exec(at.nbd_addr)) || [];
  const node = `firn-${volume.id.slice(-8)}`; // not every name of a volume is one of a node
  return [
    h("h3", "QEMU"),
    command(["qemu-system-x86_64",
      at.nbd_tls && ["-object", `tls-creds-x509,id=${node}-tls,endpoint=client,dir=DIR`],
      "-blockdev", qemuOptions({
        driver: "nbd", "node-name": node, export: volume.name, "server.type": path ? "unix" : "inet",
        "server.path": path, "server.host": host, "server.port": port, "tls-creds": at.nbd_tls && `${node}-tls`,
        "tls-hostname": at.nbd_tls && path && "localhost", "reconnect-delay": 300, discard: "unmap",
        "server.keep-alive": !path && "on", "read-only": (volume.read_only || volume.standby) && "on",
      }),
      "-device", `virtio-blk-pci,drive=${node}` +
        (volume.block_size === 4096 ? ",logical_block_size=4096,physical_block_size=4096" : "")]),
    hint("Add the other options of your guest."),
  ];
}

function iscsi({ iscsi_portals: portals, iscsi_targets: targets }) {
  if (!portals.length) return hint("No gateway serves iSCSI. Start one with `--iscsi`.");
  if (!targets.length) return h("p", "It is in no target. ", h("a", { href: href("iscsi") }, "Add it to one"), ".");
  return targets.map(({ name, lun, chap }) => {
    const node = ["sudo", "iscsiadm", "-m", "node", "-T", name];
    const auth = chap ? [["authmethod", "CHAP"], ["username", "ACCOUNT"], ["password", "SECRET"]] : [];
    return [
      command(lines(["sudo", "iscsiadm", "-m", "discovery", "-t", "st", "-p", portals[0]],
        ...auth.map(([key, value]) => [node, "-o", "update", "-n", `node.session.auth.${key}`, "-v", value]),
        [node, "-l"])),
      hint(`It is LUN ${lun}.` + (portals.length > 1 ? " Each gateway is a path to it, so use multipath." : "")),
    ];
  });
}

export async function attach({ id }) {
  const { volume, attach: at } = await get(url`/v1/volumes/${id}/details`);
  return {
    title: `Attach ${volume.name}`,
    intro: [
      /^(127\.|\[::1\]|localhost:|unix:)/.test(at.nbd_addr) &&
        notice("info", prose("Only the gateway's own machine reaches this address. `--nbd` gives it another.")),
      h("div.ways",
        at.nbd_addr && [h("section", linux(volume, at)), h("section", qemu(volume, at))],
        h("section", h("h3", "iSCSI"), iscsi(at))),
    ],
  };
}
