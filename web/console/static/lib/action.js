// An action is a dialog, described by a plain object: see docs/internals/console.md.
import { events, get, newID, url } from "./api.js";
import { h, isProps, render } from "./dom.js";
import { Form, focusFault } from "./form.js";
import { session } from "./session.js";
import { command, jobProgress, notice, progress, prose, toast } from "./ui.js";

const previewPause = 250; // milliseconds after the last key
const jobPause = 500;

const resolve = (x, ...args) => (typeof x === "function" ? x(...args) : x);
const jobOf = (result) => [result, result?.job].find((job) => job?.id && job.kind && job.state);

let opening = false;

// button opens the action that make returns. It stays in the order of tabs for a viewer, who is told why it is off.
export function button(label, make, { primary, danger, about, reads, admin } = {}) {
  const why = !reads && (!session.mayChange ? `Your role, ${session.role || "none"}, cannot change anything here.`
    : admin && !session.mayAdminister && "Only an admin can do this.");
  return h("button", {
    type: "button", class: primary ? "primary" : danger && "danger", title: why, "aria-haspopup": "dialog",
    "aria-label": about == null ? null : `${label} ${about}`, "aria-disabled": Boolean(why), "data-changes": !reads,
    async onclick() {
      if (why) return toast(why);
      if (opening) return;
      opening = true;
      try {
        open(await make());
      } catch (error) {
        toast(error.message);
        reportBug(error);
      } finally {
        opening = false;
      }
    },
  }, label);
}

export const adminButton = (label, make, options) => button(label, make, { ...options, admin: true });

// reportBug logs what is neither the cluster's answer nor a message for the user.
export function reportBug(error) {
  if ([TypeError, ReferenceError, RangeError, SyntaxError].some((kind) => error instanceof kind)) reportError(error);
}

export const open = (action) => new Dialog(action);

class Dialog {
  element = document.createElement("dialog");
  closed = new AbortController();
  id = newID();
  edits = 0;

  constructor(action) {
    this.action = action;
    this.form = new Form(action.fields ?? [], () => this.edited());
    this.consent = new Form([{ name: "confirm" }], () => this.draw());
    const { element } = this;
    element.setAttribute("aria-label", action.title);
    element.addEventListener("cancel", (event) => this.busy && !this.job && event.preventDefault());
    element.addEventListener("close", () => {
      this.closed.abort();
      clearTimeout(this.timer);
      element.remove();
    });
    addEventListener("hashchange", ({ newURL }) => newURL.includes("#signin=") || this.busy || element.close(),
      { signal: this.closed.signal });
    document.body.append(element);
    this.draw();
    element.showModal();
    (element.querySelector("input, select, textarea") ?? element.querySelector("footer button")).focus();
    this.previewing = this.preview();
  }

  edited() {
    this.edits++;
    this.id = newID();
    this.error = this.previewing = null;
    if (this.action.preview) this.consent.input.confirm = ""; // other values may delete other things
    clearTimeout(this.timer);
    this.timer = setTimeout(() => (this.previewing ??= this.preview()), previewPause);
    this.draw();
  }

  // preview returns its error, if any.
  async preview() {
    if (!this.action.preview) return null;
    const { edits } = this;
    const { values, errors } = this.form.parse();
    let previewed, failure;
    try {
      if (!errors.size) previewed = await this.action.preview(values);
    } catch (error) {
      failure = error;
    }
    if (edits === this.edits) {
      this.previewed = previewed;
      if (failure) {
        this.previewing = null;
        this.fail(failure);
      }
      this.draw();
    }
    return failure;
  }

  get word() {
    return String(resolve(this.action.confirm, this.form.parse().values, this.previewed) || "");
  }

  async submit() {
    if (this.busy || this.result || !this.action.run) return;
    const { values, errors } = this.form.parse();
    this.form.errors = errors;
    this.error = null;
    if (!errors.size) {
      this.busy = true;
      this.element.querySelector("[type=submit]").focus(); // the fields are about to be disabled
      this.draw();
      try {
        if (await this.agreed()) await this.run(values);
      } catch (error) {
        if (!error.unanswered) this.id = newID();
        this.fail(error);
        if (!this.element.open && error.name !== "AbortError") toast(`${this.action.title}: ${error.message}`);
      }
      this.busy = this.job = this.progress = null;
      events.dispatchEvent(new Event("changed"));
    }
    this.draw();
    if (this.result) this.element.querySelector("footer button").focus();
    if (this.error) this.element.querySelector(".failure").scrollIntoView({ block: "nearest" });
    focusFault(this.element);
  }

  // Nothing runs without the preview of these very values, which may ask for the name.
  async agreed() {
    if (await (this.previewing ??= this.preview()) || !this.element.open) return false;
    if (!this.word || this.consent.typed.confirm === this.word) return true;
    this.consent.errors.set("confirm", `Type ${this.word} to go on.`);
    return false;
  }

  async run(values) {
    const { action } = this;
    let result = await action.run(values, {
      id: this.id, signal: this.closed.signal, previewed: this.previewed,
      progress: (...how) => {
        this.progress = progress(...how);
        this.draw();
      },
    });
    if (jobOf(result) && action.follow !== false) {
      const job = await this.follow(jobOf(result));
      if (job.state === "running") return toast("The job goes on. You find it under Jobs.");
      result = result.job ? { ...result, job } : job;
    }
    this.result = action.result?.(result, values);
    if (!this.result) this.element.close();
    else if (!this.element.open) open({ title: action.title, intro: this.result }); // a token is shown only once
    if (action.done || !this.result) toast(resolve(action.done, result, values) || `${action.title}: done`);
  }

  async follow(job) {
    const ran = job.state === "running";
    while (job.state === "running" && this.element.open) {
      this.job = job;
      this.draw();
      try {
        job = await get(url`/v1/jobs/${job.id}`, { wait: true });
      } catch (error) {
        if (!error.unanswered && error.status !== 401) throw error;
        job = { ...job, waiting: error.message };
      }
      if (job.state === "running") await new Promise((wake) => setTimeout(wake, jobPause));
    }
    if (job.state === "failed") throw new Error(job.error);
    if (job.state === "canceled" && ran) throw new Error("The job was canceled.");
    return job;
  }

  fail(error) {
    reportBug(error);
    if (error.status === 401) this.error = "Your session had ended. Once you are signed in, send this again.";
    else if (!this.form.blame(error)) this.error = error.message;
  }

  draw() {
    const { action, busy } = this;
    const asks = action.run && !this.result;
    const onsubmit = (event) => {
      event.preventDefault();
      this.submit();
    };
    const leave = this.job ? "Continue in the background" : !asks || (busy && !this.progress) ? "Close" : "Cancel";
    render(this.element, h("form", { onsubmit, novalidate: true, "aria-busy": Boolean(busy) },
      h("h2", action.title),
      this.result ? h("div.body.result", { key: "result", role: "status" }, this.result) : h("div.body", this.body()),
      h("footer",
        this.job ? jobProgress(this.job) : this.progress,
        h("button", { type: "button", onclick: () => this.element.close() }, leave),
        asks && h("button.primary", {
          type: "submit", class: (action.danger || this.word) && "danger", "aria-disabled": Boolean(busy),
        }, resolve(action.submit, this.form.typed) ?? "Save", busy && "…"))));
  }

  body() {
    const { action, word } = this;
    const line = resolve(action.command, this.form.typed);
    this.consent.fields[0].label = ["Type ", h("code", word), " to confirm"];
    return [
      action.intro && h("div.intro", resolve(action.intro, this.form.parse().values)),
      h("fieldset", { disabled: Boolean(this.busy) },
        this.form.view(),
        h("div.preview", { "aria-live": "polite" }, isProps(this.previewed) ? this.previewed.view : this.previewed),
        word && this.consent.view()),
      this.error && h("div.failure", { role: "alert" }, notice("error", prose(this.error))),
      line && h("div.same", h("small", action.run ? "The same on the command line" : "Command"), command(line)),
    ];
  }
}
