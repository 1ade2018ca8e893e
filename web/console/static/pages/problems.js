// The problems of health, each with the way to its cause and to its remedy.
import { button } from "../lib/action.js";
import { get, url } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { href } from "../lib/router.js";
import { badge, command, prose } from "../lib/ui.js";
import { routes } from "../routes.js";
import { change } from "./volume-actions.js";

// By code: the page that shows the cause, and the page of docs/reference about it. The first match counts.
const causes = [
  [/^(rescue_|replicas_diverged|volume_lacks_nodes|groups_without_majority)/, "servers", "rescue"],
  [/^server_/, "servers", "servers"],
  [/^(scrub_|disk_corruption)/, "servers", "scrub"],
  [/_slow$/, "servers", "leaders"],
  [/^(groups|replicas|zones)_|node_down|disk_failed/, "servers", "repair"],
  [/^cache_/, "servers", "cache"],
  [/^catalog_/, "servers", "operations"],
  [/^(disk|etcd|gateway|nbd|tls|certificate)_|node|^(snapshots_expended|not_ready|unknown)$/, "servers", "operations"],
  [/^(restore_|snapshot_needs_backup)/, "jobs", "live-restore"],
  [/^(revert|snapshot)_/, "volumes", "snapshots"],
  [/^standby_/, "volumes", "standby"],
  [/^volume_/, "volumes", "operations"],
  [/^backups?_/, "stores", "backup-policies"],
  [/^tier_/, "stores", "tier"],
  [/^iscsi_/, "iscsi", "iscsi"],
  [/^file_system_/, "files", "files"],
  [/^notif/, "notifications", "notifications"],
];

// Remedies that a page has a button for.
const remedies = [
  [/^(scrub_paused|disk_corruption)$/, "Scrubbing", "servers?tab=scrubbing"],
  [/^(disk_full|disk_filling|snapshots_expended)$/, "Free space in the trash", "trash"],
  [/^(disk_full|disk_filling|volume_too_large|volume_lacks_nodes|zones_too_few)$/, "Add a server", "servers"],
  [/^(restore_|standby_stuck|backup_(failed|lost|upkeep|undescribed))/, "Test the store", "stores"],
];

export const causeOf = (code) => causes.find(([codes]) => codes.test(code));

// A problem names its subject only in its texts. Without a match, the link leads to the list.
function volumeOf({ code, what, remedy }) {
  if (!/^(volume|revert|restore|snapshot|backup|standby|tier_data)_/.test(code)) return null;
  return (/(?:^|\bof )(?:volume|standby(?! of)) "?(\w[\w.-]*)/.exec(what) ??
    /`firn volume set (\w[\w.-]*) /.exec(remedy))?.[1];
}

const link = (text, ...path) => h("a.button", { href: path.length > 1 ? href(...path) : `#/${path[0]}` }, text);
const sentence = (text) => prose(text.replace(/^(?!etcd|iSCSI)./, (first) => first.toUpperCase()));

function remedy(problem, manual) {
  return {
    title: "What to do",
    intro: [
      h("p", h("strong", sentence(problem.what))),
      h("p", sentence(problem.remedy)),
      [...problem.remedy.matchAll(/`((?:sudo|firn|etcdctl) [^`]*)`/g)].map(([, line]) => command(line)),
      h("p.dim", prose(`Its code is \`${problem.code}\`. The manual has more in \`docs/reference/${manual}.md\`.`)),
    ],
  };
}

export function problemView(problem) {
  const { code, severity, what } = problem;
  const [, page, manual] = causeOf(code) ?? causeOf("unknown");
  const volume = volumeOf(problem);
  const target = /^iSCSI target (\S+)/.exec(what)?.[1];
  return h("li", { key: code + (volume ?? target ?? "") },
    badge(severity, severity),
    h("div",
      h("strong", sentence(what)),
      h("p.dim", sentence(problem.remedy)),
      h("div.buttons",
        volume ? link(`Show volume ${volume}`, "volumes", volume)
          : target ? link("Show the target", "iscsi", target)
            : link(`Show in ${routes.find((route) => route.path === page).label}`, page),
        button("What to do", () => remedy(problem, manual), { reads: true, about: `about ${code}` }),
        volume && /^volume_(near_quota|single_replica)$/.test(code) &&
          button(`Change ${volume}`, async () => change([await get(url`/v1/volumes/${volume}`)])),
        remedies.map(([codes, text, path]) => codes.test(code) && link(text, path)))));
}
