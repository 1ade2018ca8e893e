// Long work: what runs, and what has ended.
import { button } from "../lib/action.js";
import { all, post, url } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { ago, duration, time } from "../lib/format.js";
import { table } from "../lib/table.js";
import { badge, card, jobProgress, prose, volumeLink } from "../lib/ui.js";

const subject = (j) => `${j.kind} of ${j.volume || j.target}`;

const naming = [
  { title: "Job", cell: (j) => [j.kind, j.kind !== "drain" && h("small", j.id.slice(0, 8))] },
  { title: "Of", cell: (j) => (j.volume ? [volumeLink(j.volume), h("small.remark", j.target)] : j.target) },
];

export default {
  title: "Jobs",
  every: 5,
  load: () => all("/v1/jobs", "jobs"),
  view: (jobs, ctx) => [
    card("Running", table(ctx, {
      id: "running", label: "Running jobs", rows: jobs.filter((j) => j.state === "running"), key: (j) => j.id,
      empty: "No job is running. Backups, restores, reverts and drains appear here.",
      columns: [...naming,
        { title: "Progress", cell: jobProgress },
        { title: "Started", cell: (j) => ago(j.started) },
        { title: "Gateway", cell: (j) => j.gateway }],
      actions: (j) => button("Stop", () => cancel(j), { about: subject(j), danger: true }),
    })),
    card("Ended", table(ctx, {
      id: "ended", label: "Jobs that have ended", key: (j) => j.id, empty: "None yet. The last 100 are kept.",
      rows: jobs.filter((j) => j.state !== "running").reverse().sort((a, b) => b.ended - a.ended),
      columns: [...naming,
        {
          title: "Result",
          cell: (j) => [badge(j.state, { done: "ok", failed: "error" }[j.state]), h("small.remark", prose(j.error))],
        },
        { title: "Ended", cell: (j) => time(j.ended) },
        { title: "Took", num: true, cell: (j) => j.started > 0 && duration(Math.max(0, j.ended - j.started)) }],
    })),
  ],
};

const cancel = (j) => ({
  title: `Stop the ${subject(j)}`, submit: "Stop the job", danger: true,
  intro: ["The job stops where it is, and nothing is undone.",
    j.kind === "revert" && " The volume stays locked until the revert is finished, undone or abandoned."],
  command: ["firn", "job", "cancel", j.id],
  async run() {
    const { state } = await post(url`/v1/jobs/${j.id}/cancel`, {});
    if (state !== "canceled") throw new Error(`The job has ended already, as ${state}.`);
  },
  done: `The ${subject(j)} is stopped`,
});
