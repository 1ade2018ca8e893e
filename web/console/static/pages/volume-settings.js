// The settings of a volume as fields. Their parsers answer in the words of internal/settings.
import { flag } from "../lib/command.js";
import { exactAge, exactSize, parseAge, parseSize } from "../lib/format.js";

export function parseQuota(text) {
  if (text === "none") return 0;
  if (parseSize(text) === 0) throw new Error("a quota of 0 is not possible; write none for no quota");
  return parseSize(text);
}

export function parseIOPS(text) {
  if (text === "none") return 0;
  if (/^[-+]?\d{1,15}$/.test(text) && Number(text)) return Number(text);
  throw new Error(`iops ${JSON.stringify(text)}: give requests a second, such as 2000, or none`);
}

export function parseBandwidth(text) {
  try {
    return parseQuota(text.replace(/\/s$/, ""));
  } catch {
    throw new Error(`bandwidth ${JSON.stringify(text)}: give bytes a second, such as 100M, or none`);
  }
}

export function parseTier(text) {
  if (text === "default") return 0;
  let why;
  try {
    const seconds = parseAge(text);
    if (seconds < 0 || seconds >= 60) return seconds;
    why = seconds ? `${text.toLowerCase()} is too short: give at least 1m, or never`
      : "0 would move data that are still being written; write never to move data only by `firn tier now`, " +
        "or give at least 1m";
  } catch (error) {
    why = error.message;
  }
  throw new Error(`${why}; or write default`);
}

// setting is the name on the command line, and text is the reverse of parse.
export const limits = [
  {
    name: "quota_bytes", setting: "quota", label: "Quota", parse: parseQuota, blame: /^(a )?quota/,
    text: (n) => (n ? exactSize(n) : "none"), hint: "Most data on the disks: 50G, or none",
  },
  {
    name: "tier_after_seconds", setting: "tier", label: "Move to the object store after", parse: parseTier,
    text: (n) => (n ? exactAge(n) : "default"), hint: "Without a write: 30d, never or default", blame: /\btier\b/,
  },
  {
    name: "iops_limit", setting: "iops", label: "IOPS limit", parse: parseIOPS, blame: /\biops\b/,
    text: (n) => String(n || "none"), hint: "Requests a second: 2000, or none",
  },
  {
    name: "bandwidth_limit", setting: "bandwidth", label: "Bandwidth limit", parse: parseBandwidth,
    text: (n) => (n ? exactSize(n) : "none"), hint: "Bytes a second: 100M, or none", blame: /\bbandwidth\b/,
  },
];

export const replicas = {
  name: "replicas", setting: "replicas", label: "Replicas", type: "select", parse: Number, text: String,
  options: ["1", "3", "5"], blame: /\breplicas\b/,
  hint: "Copies on different nodes. A single one is lost with its disk.",
};

export const newReplicas = {
  ...replicas, options: [["", "Automatic: 3 from three nodes on, else 1"], ...replicas.options],
};

export const nameField = {
  name: "name", label: "Name", required: true, blame: /^volume name|exists|is taken/,
  hint: "Letters, digits, '-', '_' and '.'",
};

export const flagsOf = (fields, typed) => fields.map((field) => flag(`--${field.setting}`, typed[field.name]));
