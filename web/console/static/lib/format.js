// Sizes and times, as the commands write and read them. TestConsoleParts holds the parsers against internal/units.

const suffixes = "KMGTP";
const unknown = "–";

function scaled(n) {
  let power = 0;
  while (n >= 1024 ** (power + 1) && power < suffixes.length) power++;
  return [n / 1024 ** power, suffixes[power - 1] ?? ""];
}

export function size(bytes) {
  if (bytes == null) return unknown;
  const [n, suffix] = scaled(Math.round(bytes));
  return `${Number.isInteger(n) ? n : n.toFixed(1)} ${suffix && suffix + "i"}B`;
}

// exactSize is for fields and commands: parseSize returns the same number.
export function exactSize(bytes) {
  let power = 0;
  while (bytes > 0 && bytes % 1024 ** (power + 1) === 0 && power < suffixes.length) power++;
  return bytes / 1024 ** power + (suffixes[power - 1] ?? "");
}

export const number = (n) => (n == null ? unknown : Math.round(n).toLocaleString("en-US"));
export const count = (n, one, many = one + "s") => `${number(n)} ${Number(n) === 1 ? one : many}`;
export const percent = (part, all) => (all > 0 ? `${Math.round((100 * part) / all)} %` : unknown);

export function duration(seconds) {
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.round(seconds / 3600)} h`;
  return count(Math.round(seconds / 86400), "day");
}

export function nanos(ns) {
  if (!ns) return unknown;
  const [n, unit] = ns < 1e6 ? [ns / 1e3, "µs"] : ns < 1e9 ? [ns / 1e6, "ms"] : [ns / 1e9, "s"];
  return `${n.toFixed(n < 10 ? 1 : 0)} ${unit}`;
}

const date = (t) => new Date(Number.isNaN(Number(t)) ? t : t * 1000);

// time and ago take seconds since 1970, or RFC 3339.
export function time(t) {
  if (!t) return unknown;
  const d = date(t);
  const two = (n) => String(n).padStart(2, "0");
  return `${d.getFullYear()}-${two(d.getMonth() + 1)}-${two(d.getDate())} ${two(d.getHours())}:${two(d.getMinutes())}`;
}

export function ago(t) {
  if (!t) return unknown;
  const seconds = (Date.now() - date(t)) / 1000;
  if (Math.abs(seconds) < 5) return "just now";
  return seconds < 0 ? `in ${duration(-seconds)}` : `${duration(seconds)} ago`;
}

export function parseSize(text) {
  const bad = new Error(`${JSON.stringify(text)} is not a size; write it as 10G, 512M or 4096 ` +
    "(binary units: 10G, 10GB and 10GiB are the same)");
  const plain = text.trim().toUpperCase().replace(/^(\d+) BYTES$/, "$1");
  const [, whole, fraction = "", suffix] = /^(\d+)(?:\.(\d{1,15}))?(?:\s*([KMGTP]))?I?B?$/.exec(plain) ?? [];
  if (!whole) throw bad;
  const exact = BigInt(whole + fraction) << BigInt(suffix ? 10 * (suffixes.indexOf(suffix) + 1) : 0);
  const ten = 10n ** BigInt(fraction.length);
  const bytes = exact % ten ? (exact / ten / 4096n + 1n) * 4096n : exact / ten;
  if ((exact % ten && !suffix) || bytes >= 1n << 63n) throw bad;
  return Number(bytes);
}

const day = 86400;
const clockUnits = { ns: 1e-9, us: 1e-6, ms: 1e-3, s: 1, m: 60, h: 3600 };
const timeUnits = new Map(Object.entries({
  ...clockUnits, sec: 1, second: 1, min: 60, minute: 60, hour: 3600, d: day, day, w: 7 * day, week: 7 * day,
  mo: 30 * day, month: 30 * day, y: 365 * day, year: 365 * day,
}));

// parseAge returns seconds, or -1 for "never".
export function parseAge(written) {
  const text = written.trim().toLowerCase();
  if (text === "never") return -1;
  const [, n, unit] = /^\+?([\d.]+) *([a-z]{3,}?|[a-z]{1,2}\b)s?$/.exec(text) ?? [];
  let seconds = text === "0" ? 0 : n * timeUnits.get(unit);
  if (/^([\d.]+[hms]){2,}$/.test(text)) {
    seconds = [...text.matchAll(/([\d.]+)(.)/g)].reduce((sum, [, n, unit]) => sum + n * clockUnits[unit], 0);
  }
  if (!(seconds < 2 ** 63 / 1e9)) {
    throw new Error(`${JSON.stringify(text)} is not a time; write it as 12h, 7d or 4w, 30min or 6mo, or never`);
  }
  return seconds < 1 ? Math.ceil(seconds) : Math.floor(seconds);
}

// exactAge is the reverse of parseAge.
export function exactAge(seconds) {
  if (seconds < 0) return "never";
  const unit = ["d", "h", "min", "s"].find((unit) => seconds % timeUnits.get(unit) === 0);
  return seconds / timeUnits.get(unit) + unit;
}

export function parseNumber(text) {
  if (!/^\d{1,15}$/.test(text)) throw new Error(`${JSON.stringify(text)} is not a whole number`);
  return Number(text);
}
