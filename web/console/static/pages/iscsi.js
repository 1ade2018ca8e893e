// iSCSI targets, CHAP accounts and sessions.
import { adminButton } from "../lib/action.js";
import { all, get } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { pageSize, pageToken, table } from "../lib/table.js";
import { card, empty, notice, prose } from "../lib/ui.js";
import { accountButtons, chapCard, createAccount } from "./iscsi-accounts.js";
import { loadSessions, namePrefix, sessionsCard, targetLink } from "./iscsi-sessions.js";
import { createTarget, targetBadges } from "./iscsi-target.js";
import { forMonitors } from "./rights.js";

export default forMonitors({
  title: "iSCSI",
  every: 10,
  load: (ctx) => Promise.all([
    get("/v1/iscsi/targets", { page_size: pageSize, page_token: pageToken(ctx, "targets") }),
    all("/v1/iscsi/accounts", "accounts"),
    loadSessions(ctx),
  ]),
  actions: () => adminButton("Create target", createTarget, { primary: true }),
  view: ([list, accounts, sessions], ctx) => [
    reach(list),
    card("Targets", table(ctx, {
      id: "targets", label: "Targets", rows: list.targets, next: list.next_page_token, key: (t) => t.name,
      empty: empty("No target yet", h("p", "A target presents volumes to the initiators that its rules let in.")),
      columns: [
        { title: "Target", cell: (t) => [targetLink(t.name), t.name.startsWith(namePrefix) && h("small", t.name)] },
        { title: "State", cell: targetBadges },
        { title: "Volumes", cell: (t) => count(t.luns.length, "LUN") },
        { title: "Access", cell: (t) => [count(t.rules.length, "rule"), t.chap && ", CHAP"] },
      ],
    })),
    sessionsCard(sessions, ctx),
    card("CHAP accounts", { actions: adminButton("Create account", createAccount) }, table(ctx, {
      id: "accounts", label: "CHAP accounts", rows: accounts, key: (a) => a.name, empty: "No accounts.",
      columns: [
        { title: "Account", cell: (a) => a.name },
        { title: "Proves", cell: (a) => (a.mutual ? "targets" : "initiators") },
        { title: "Assigned to", cell: (a) => a.targets.map((name, i) => [i > 0 && ", ", targetLink(name)]) },
      ],
      actions: accountButtons,
    })),
    chapCard("Discovery", {
      name: "discovery", chap: list.discovery_chap, accounts: list.discovery_accounts, mutual: list.discovery_mutual,
    }, ctx),
  ],
});

function reach({ serving, automatic, nbd_rules: closedBy }) {
  if (!serving) return notice("warning", prose("This gateway serves no iSCSI: start it with `--iscsi ADDRESS`."));
  if (closedBy.length) {
    return notice("info", `There are no automatic targets, since gateway ${closedBy.join(", ")} has --nbd-allow.`);
  }
  return automatic && notice("info", "A volume that was never in a target has an automatic one, without rules: ",
    h("code", `${namePrefix}VOLUME`), prose(". `--iscsi-auto=false` ends that."));
}
