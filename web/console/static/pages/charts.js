// Charts of what clients did in the last hour.
import { h } from "../lib/dom.js";
import { duration, nanos, number, size } from "../lib/format.js";

const step = 10_000; // milliseconds between the samples of a gateway
const leastSteps = 30;

const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);
const rate = (field) => (samples) => sum(samples.map((s) => (1000 * s[field]) / (s.length_milliseconds || step)));
const worst = (field) => (samples) => Math.max(...samples.map((s) => s[field])) || null;

const charts = [
  {
    title: "Throughput", text: (n) => `${size(n)}/s`, top: (n) => 2 ** Math.ceil(Math.log2(n)),
    read: rate("read_bytes"), write: rate("written_bytes"),
  },
  {
    title: "Requests", text: (n) => `${n < 10 ? Number(n.toFixed(1)) : number(n)}/s`,
    read: rate("reads"), write: rate("writes"),
  },
  {
    title: "Latency, 99th percentile", text: nanos,
    read: worst("read_p99_nanoseconds"), write: worst("write_p99_nanoseconds"),
  },
];

const roundUp = (n) => [1, 2, 5, 10].map((f) => f * 10 ** Math.floor(Math.log10(n))).find((top) => top >= n);

// A sample between two gaps becomes a dash.
function path(values, steps, top) {
  const point = (value, age) => `${(100 - (100 * age) / steps).toFixed(2)} ${(100 - (100 * value) / top).toFixed(1)}`;
  return values.map((value, age) => {
    if (value == null) return "";
    if (values[age - 1] != null) return `L${point(value, age)}`;
    return `M${point(value, age)}${values[age + 1] == null ? "h-1.5" : ""}`;
  }).join("");
}

function chart({ title, text, top: round = roundUp, ...of }, moments) {
  const lines = ["read", "write"].map((name) => ({ name, values: moments.map(of[name]) }));
  const peak = Math.max(...lines.flatMap((line) => line.values));
  const top = round(Math.max(1, peak));
  const steps = Math.max(leastSteps, moments.length - 1);
  return h("figure.chart",
    h("figcaption", h("h3", title),
      lines.map(({ name, values }) => h("small", { "data-line": name }, `${name} ${text(values[0])}`))),
    h("small", { "aria-hidden": true }, text(top)),
    h("svg", {
      viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title}: up to ${text(peak)}`,
    }, h("path", { d: "M0 0h100M0 50h100M0 100h100" }),
    lines.map(({ name, values }) => h("path", { "data-line": name, d: path(values, steps, top) }))),
    h("small.scale", { "aria-hidden": true }, h("span", `${duration((steps * step) / 1000)} ago`), h("span", "now")));
}

// activityCharts takes the gateways of /v1/activity?history=. Their clocks may differ, so samples are joined by age.
export function activityCharts(gateways) {
  const moments = [];
  for (const { history } of gateways) history.toReversed().forEach((sample, age) => (moments[age] ??= []).push(sample));
  if (!moments.flat().some((s) => s.reads + s.writes > 0)) return h("p.dim", "No reads or writes in the last hour.");
  return h("div.charts", charts.map((one) => chart(one, moments)));
}
