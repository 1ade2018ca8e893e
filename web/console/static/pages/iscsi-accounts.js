// CHAP accounts, and how initiators log in to a target or to discovery.
import { adminButton } from "../lib/action.js";
import { all, del, patch, post, put, url } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { table } from "../lib/table.js";
import { card } from "../lib/ui.js";
import { affected, ended, shortName } from "./iscsi-sessions.js";

const account = ["firn", "iscsi", "account"];
const secret = {
  name: "secret", label: "Secret", type: "password", required: true, blame: /secret/,
  hint: "12 to 255 characters. It is never shown again. The command asks for it.",
};

export const createAccount = () => ({
  title: "Create a CHAP account", submit: "Create",
  fields: [{ name: "name", label: "Name", required: true }, secret,
    { name: "mutual", label: "Mutual: targets prove themselves with it", type: "checkbox" }],
  command: (t) => [account, "create", t.name || "NAME", t.mutual && "--mutual"],
  run: (v) => post("/v1/iscsi/accounts", v), done: (a) => `Created ${a.name}. Assign it on the page of a target.`,
});

export const accountButtons = ({ name, targets }) => [
  adminButton("Change secret", () => ({
    title: `Change the secret of ${name}`, intro: "New logins need the new secret. Open sessions stay.",
    fields: [secret], command: [account, "set-secret", name],
    run: (v) => put(url`/v1/iscsi/accounts/${name}/secret`, v), done: `${name} has a new secret`,
  }), { about: name }),
  adminButton("Remove", () => ({
    title: `Remove ${name}`, submit: "Remove", confirm: name,
    intro: "Its secret is forgotten. CHAP stays required where it was assigned.",
    fields: [targets.length > 0 && { name: "force", label: "Unassign it, and end its sessions", type: "checkbox" }],
    preview: affected((s) => s.account === name), command: (t) => [account, "rm", name, t.force && "--force"],
    run: (v) => del(url`/v1/iscsi/accounts/${name}`, v), done: ended(`Removed ${name}`),
  }), { about: name, danger: true }),
];

// switchButton turns the setting chap or redirect of a target the other way.
export function switchButton(t, setting, label, intro) {
  const to = t[setting] ? "off" : "on";
  return adminButton(`Turn ${label} ${to}`, () => ({
    title: `Turn ${label} ${to} for ${shortName(t.name)}`, submit: `Turn ${to}`, intro,
    command: ["firn", "iscsi", "target", "set", shortName(t.name), `${setting}=${to}`],
    run: () => patch(url`/v1/iscsi/targets/${t.name}`, { [setting]: !t[setting] }), done: `Turned ${label} ${to}`,
  }));
}

export function chapCard(title, t, ctx) {
  const rows = [...t.accounts, t.mutual].filter(Boolean);
  const actions = [
    t.chap && !rows.length && switchButton(t, "chap", "CHAP", "Initiators then log in without an account."),
    adminButton("Assign account", () => assign(t, rows)),
  ];
  return card(title, { actions },
    h("p.dim", !t.chap ? "Initiators need no account." : t.accounts.length ? "Initiators need one of these accounts."
      : "CHAP is required and there is no account, so nobody can log in."),
    rows.length > 0 && table(ctx, {
      id: "assigned", label: "Assigned accounts", rows, key: (name) => name,
      columns: [{ title: "Account", cell: (name) => name },
        { title: "Proves", cell: (name) => (name === t.mutual ? "the target" : "initiators") }],
      actions: (name) => adminButton("Unassign", () => unassign(t, name), { about: name, danger: true }),
    }));
}

async function assign({ name: target }, assigned) {
  const options = (await all("/v1/iscsi/accounts", "accounts")).map((a) => a.name).filter((n) => !assigned.includes(n));
  return {
    title: `Assign an account to ${shortName(target)}`, submit: "Assign",
    intro: "CHAP is then required there. Sessions that logged in without an account end.",
    fields: [{
      name: "name", label: "Account", type: "select", required: true, options,
      hint: !options.length && "There is none to assign. Create one on the page iSCSI.",
    }],
    preview: affected((s) => s.target === target && !s.account),
    command: (t) => [account, "assign", t.name || "NAME", shortName(target)],
    run: (v) => post(url`/v1/iscsi/accounts/${v.name}/assign`, { target }), done: ended("The account is assigned"),
  };
}

const unassign = ({ name: target }, name) => ({
  title: `Unassign ${name} from ${shortName(target)}`, submit: "Unassign", danger: true,
  intro: "Sessions that logged in with it end. CHAP stays required.",
  preview: affected((s) => s.target === target && s.account === name),
  command: [account, "unassign", name, shortName(target)],
  run: () => post(url`/v1/iscsi/accounts/${name}/assign`, { target, remove: true }), done: ended(`Unassigned ${name}`),
});
