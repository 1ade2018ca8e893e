// Pages that need a right do not ask without it, since each refusal would fill the audit log.
import { h } from "../lib/dom.js";
import { session } from "../lib/session.js";
import { card, empty } from "../lib/ui.js";

const limited = (allowed, title, text) => (page) => ({
  ...page,
  load: async (ctx) => ({ data: allowed() && await page.load(ctx) }),
  view: ({ data }, ctx) => (data ? page.view(data, ctx) : card(null, empty(title, h("p", text)))),
  actions: ({ data }, ctx) => data && page.actions?.(data, ctx),
});

export const forAdmins = limited(() => session.mayAdminister, "Only admins see this",
  "Sign in with the role admin.");
export const forMonitors = limited(() => session.mayMonitor, "This is about the whole cluster",
  "Your roles cover only some volumes. The role viewer for all volumes shows this page.");
