// One iSCSI target: its LUNs, and who may log in.
import { adminButton } from "../lib/action.js";
import { del, get, post, url } from "../lib/api.js";
import { flag } from "../lib/command.js";
import { h } from "../lib/dom.js";
import { parseNumber, size } from "../lib/format.js";
import { go, href } from "../lib/router.js";
import { table } from "../lib/table.js";
import { badge, card } from "../lib/ui.js";
import { chapCard, switchButton } from "./iscsi-accounts.js";
import { affected, ended, fullName, loadSessions, namePrefix, sessionsCard, shortName } from "./iscsi-sessions.js";
import { forMonitors } from "./rights.js";

const pathOf = (name) => url`/v1/iscsi/targets/${name}`;
const iscsi = (noun, verb, t) => ["firn", "iscsi", noun, verb, shortName(t.name)];
const subject = (r) => `${r.initiator || "any initiator"} from ${r.cidr || "anywhere"}`;

export default forMonitors({
  title: (ctx) => ctx.params.name,
  every: 5,
  load: (ctx) => Promise.all([get(pathOf(fullName(ctx.params.name))), loadSessions(ctx, fullName(ctx.params.name))]),
  actions: ([t]) => [
    switchButton(t, "redirect", "redirect", "Redirect sends initiators to the gateway that has the volumes. " +
      "Turn it on for initiators with a single path, such as QEMU, and leave it off for multipath."),
    adminButton("Remove target", () => removeTarget(t), { danger: true }),
  ],
  view: ([t, sessions], ctx) => [
    h("p", h("code", t.name), " ", targetBadges(t)),
    card("LUNs", { actions: adminButton("Add LUN", () => addLUN(t), { primary: !t.luns.length }) }, table(ctx, {
      id: "luns", label: "LUNs", rows: t.luns, key: (l) => l.number, empty: "Add a volume or a snapshot.",
      columns: [
        { title: "Number", cell: (l) => `LUN ${l.number}` },
        {
          title: "Volume",
          cell: (l) => (l.volume ? h("a", { href: href("volumes", l.volume.split("@")[0]) }, l.volume) : "gone"),
        },
        { title: "Size", num: true, cell: (l) => size(l.size_bytes) },
      ],
      actions: (l) => adminButton("Remove", () => removeLUN(t, l), { about: `LUN ${l.number}`, danger: true }),
    })),
    card("Who may log in", { actions: adminButton("Add rule", () => addRule(t)) }, table(ctx, {
      id: "rules", label: "Rules", rows: t.rules, key: subject, empty: "Nobody, until a rule allows it.",
      columns: [
        { title: "Initiator", cell: (r) => r.initiator || "any" },
        { title: "From", cell: (r) => r.cidr || "anywhere" },
        { title: "Sees LUNs", cell: (r) => (r.mask ? r.mask.numbers.join(", ") || "none" : "all") },
      ],
      actions: (r) => adminButton("Remove", () => removeRule(t, r), { about: subject(r), danger: true }),
    })),
    chapCard("CHAP", t, ctx),
    sessionsCard(sessions, ctx),
  ],
});

export function targetBadges(t) {
  const faults = [
    !t.luns.length && "no LUN", t.luns.some((l) => !l.volume) && "a volume is gone",
    (!t.rules.length || (t.chap && !t.accounts.length)) && "nobody may log in",
  ].filter(Boolean);
  return [faults.length ? faults.map((text) => badge(text, "warning")) : badge("ready", "ok"),
    t.redirect && badge("redirects")];
}

const ruleFields = [
  { name: "any", label: "Let in any initiator, from anywhere", type: "checkbox" },
  {
    name: "initiator", label: "Initiator", when: (t) => !t.any, blame: /initiator/,
    hint: "Its iSCSI name. Linux has it in /etc/iscsi/initiatorname.iscsi.",
  },
  { name: "cidr", label: "Network", when: (t) => !t.any, blame: /network/, hint: "Such as 192.0.2.0/24." },
];
const ruleFlags = (r) => [flag("--initiator", r.initiator), flag("--cidr", r.cidr), r.any && "--any"];

// The API takes an empty rule for "everybody", which an empty form must not mean.
const ruleOf = ({ any, initiator, cidr }) => (any || initiator || cidr ? { initiator, cidr } : null);

function newName(text) {
  if (text === "discovery") throw new Error('"discovery" means discovery in other commands: choose another name');
  return fullName(text);
}

export const createTarget = () => ({
  title: "Create a target", submit: "Create", intro: "Nobody may log in until a rule allows it, now or later.",
  fields: [{
    name: "name", label: "Name", required: true, parse: newName, hint: `A full name, or the part after ${namePrefix}`,
  }, ...ruleFields],
  command: (t) => ["firn", "iscsi", "target", "create", t.name || "TARGET", ruleFlags(t)],
  async run(v) {
    const { name } = await post("/v1/iscsi/targets", { name: v.name, rules: [ruleOf(v)].filter(Boolean) });
    go(href("iscsi", shortName(name)));
  },
  done: "Created the target. Add its volumes next.",
});

const force = { name: "force", label: "Also if initiators use it", type: "checkbox" };

const removeTarget = (t) => ({
  title: `Remove ${shortName(t.name)}`, submit: "Remove", confirm: shortName(t.name), fields: [force],
  intro: "Its rules are forgotten. Its volumes stay, and need another target to be used over iSCSI.",
  preview: affected((s) => s.target === t.name), command: (v) => [iscsi("target", "rm", t), v.force && "--force"],
  async run(v) {
    const result = await del(pathOf(t.name), v);
    go(href("iscsi"));
    return result;
  },
  done: ended(`Removed ${shortName(t.name)}`),
});

const addLUN = async (t) => ({
  title: `Add a LUN to ${shortName(t.name)}`, submit: "Add",
  intro: "The volume loses its automatic target, whose sessions end.",
  fields: [
    {
      name: "volume", label: "Volume", required: true, blame: /no volume|snapshot/,
      options: (await get("/v1/search/volumes")).volumes.map((v) => v.name), hint: "VOLUME@SNAPSHOT is read-only.",
    },
    { name: "number", label: "Number", type: "number", placeholder: "the lowest free one" },
  ],
  command: (v) => [iscsi("lun", "add", t), v.volume || "VOLUME", flag("--lun", v.number)],
  run: (v) => post(`${pathOf(t.name)}/luns`, v), done: (l) => `${l.volume} is LUN ${l.number}`,
});

const removeLUN = (t, { number, volume }) => ({
  title: `Remove LUN ${number} from ${shortName(t.name)}`, submit: "Remove", danger: true, fields: [force],
  intro: volume && `Initiators lose the disk. ${volume} itself stays.`,
  preview: affected((s) => s.target === t.name && s.luns.includes(number)),
  confirm: (v) => v.force && (volume || `LUN ${number}`),
  command: (v) => [iscsi("lun", "rm", t), volume || ["--lun", number], v.force && "--force"],
  run: (v) => del(`${pathOf(t.name)}/luns`, { ...v, ...volume ? { volume } : { number } }),
  done: `Removed LUN ${number}`,
});

const words = (text) => text.split(/[\s,]+/);

const addRule = (t) => ({
  title: `Let initiators log in to ${shortName(t.name)}`, submit: "Add",
  intro: "With both a name and a network, the initiator must come from there.",
  fields: [...ruleFields, {
    name: "mask", label: "LUNs", placeholder: "all", hint: "The numbers that they see, as in 0,3.", blame: /LUN/,
    parse: (text) => ({ numbers: words(text).map(parseNumber) }),
  }],
  command: (v) => [iscsi("acl", "add", t), ruleFlags(v), flag("--lun", words(v.mask).join(","))],
  run(v) {
    if (!ruleOf(v)) throw new Error("Say whom the rule is about: an initiator, a network, both, or any.");
    return post(`${pathOf(t.name)}/rules`, { rule: { ...ruleOf(v), mask: v.mask } });
  },
  done: ended("Added the rule"),
});

const removeRule = (t, { initiator, cidr }) => ({
  title: `Remove the rule for ${subject({ initiator, cidr })}`, submit: "Remove", danger: true,
  intro: "Sessions that no other rule allows end at once.",
  command: [iscsi("acl", "rm", t), ruleFlags({ initiator, cidr, any: !initiator && !cidr })],
  run: () => post(`${pathOf(t.name)}/rules/remove`, { rule: { initiator, cidr } }), done: ended("Removed the rule"),
});
