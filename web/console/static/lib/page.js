// An open page, which loads its data again and again. Its module gets it as ctx.
import { reportBug } from "./action.js";
import { h } from "./dom.js";
import { time } from "./format.js";
import { queryString } from "./router.js";
import { session } from "./session.js";
import { card, empty, notice, prose } from "./ui.js";

const refreshSeconds = 5;
const retrySeconds = 2;
const asideRetrySeconds = 15;

const missing = {
  title: "No such page",
  load() {},
  view: () => card(null, empty("The console has no page at this address.", h("a", { href: "#/" }, "Overview"))),
};

// aside loads a slow or costly part without holding up the page: after so many seconds, or when its sign changes.
export function aside(ctx, name, seconds, sign, load) {
  const part = (ctx.state.parts ??= {})[name] ??= {};
  sign = JSON.stringify(sign);
  if (part.sign === sign && performance.now() < part.due) return;
  Object.assign(part, { sign, due: Infinity });
  load().then((value) => ({ value, error: null }), (error) => ({ error })).then((result) => {
    if (part.sign !== sign) return;
    const failed = result.error || result.value.problems?.length;
    Object.assign(part, result, { due: performance.now() + 1000 * (failed ? asideRetrySeconds : seconds) });
    ctx.redraw();
  });
}

export class Page {
  state = {};
  #module;
  #data;
  #error;
  #loadedAt;
  #loads = 0;
  #timer;
  #closed = false;

  constructor(found, redraw) {
    Object.assign(this, found, { redraw });
  }

  get hash() {
    return `#/${this.path}${queryString(this.query)}`;
  }

  get title() {
    const title = this.#module?.title ?? this.route?.label ?? this.params.name ?? "";
    return typeof title === "function" ? title(this) : title;
  }

  get loading() {
    return !this.#loadedAt && !this.#error;
  }

  setQuery = (changes) => {
    if (this.#closed) return;
    this.query = Object.fromEntries(Object.entries({ ...this.query, ...changes }).filter(([, value]) => value));
    history.replaceState(null, "", this.hash);
    return this.refresh();
  };

  // Of loads that overlap, the last one to begin counts.
  refresh = async () => {
    clearTimeout(this.#timer);
    if (this.#closed || !session.active) return;
    const load = ++this.#loads;
    let data, error;
    try {
      this.#module ??= await this.#import();
      data = await this.#module.load(this);
    } catch (thrown) {
      reportBug(error = thrown);
    }
    if (load !== this.#loads || this.#closed) return;
    this.#error = error;
    if (!error) [this.#data, this.#loadedAt] = [data, Date.now() / 1000];
    if ([403, 404].includes(error?.status)) this.#loadedAt = null;
    const seconds = error?.status === 0 ? retrySeconds : this.#module?.every ?? refreshSeconds;
    this.#timer = setTimeout(() => document.hidden || this.refresh(), seconds * 1000);
    this.redraw();
  };

  // A browser remembers that an import has failed, until the document is loaded again.
  async #import() {
    if (!this.route) return missing;
    const unreachable = this.#error?.status === 0;
    try {
      return (await import(`../pages/${this.route.page}.js`)).default;
    } catch (error) {
      const answers = await fetch("main.js", { method: "HEAD" }).then(({ ok }) => ok, () => false);
      if (answers && unreachable) location.reload();
      if (answers) throw new Error(`Reload the console, since it cannot load this page: ${error.message}`);
      throw Object.assign(new Error("The gateway does not answer. This page loads as soon as it does."), { status: 0 });
    }
  }

  close() {
    this.#closed = true;
    clearTimeout(this.#timer);
  }

  #part(name) {
    try {
      return this.#loadedAt && this.#module[name]?.(this.#data, this);
    } catch (error) {
      reportError(error);
      return notice("error", `The console cannot show this: ${error.message}`);
    }
  }

  view(parent) {
    const error = this.#error?.status === 401 ? null : this.#error;
    return [
      h("header.toolbar",
        h("div", parent && h("a", { href: `#/${parent.path}` }, `‹ ${parent.label}`),
          h("h1", { tabindex: -1 }, this.title)),
        h("div.buttons", this.#part("actions"))),
      error && h("div", { role: "alert" }, notice("error", h("strong", prose(error.message)),
        this.#loadedAt && h("p", `This page is as of ${time(this.#loadedAt)}. The console keeps trying.`))),
      h("div.page", { class: error && "stale" }, this.loading ? h("p.dim", "Loading…") : this.#part("view")),
    ];
  }
}
