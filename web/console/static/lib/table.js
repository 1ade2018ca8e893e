// Tables with pages. On a phone, each row becomes a card.
import { h } from "./dom.js";
import { number } from "./format.js";

export const pageSize = 50;
const typingPause = 200; // milliseconds

// The tokens of the pages up to the present one. Another query starts at the first page.
function trail(ctx, id) {
  const query = JSON.stringify(ctx.query);
  const key = `table ${id}`;
  if (ctx.state[key]?.query !== query) ctx.state[key] = { query, tokens: [] };
  return ctx.state[key].tokens;
}

export const pageToken = (ctx, id) => trail(ctx, id).at(-1);

// With "next" in spec, the rows are one page of the server's. spec.selected, a Map of rows by key, adds checkboxes.
export function table(ctx, spec) {
  const { id, label, actions, selected, key = () => null } = spec;
  const columns = spec.columns.filter(Boolean);
  const { rows, pager } = page(ctx, spec);
  if (!rows.length) return [h("div.nothing", pager ? "This page is empty." : spec.empty ?? "None."), pager];
  const checkbox = (name, some) => {
    const chosen = some.filter((row) => selected.has(key(row))).length;
    const onchange = ({ target }) => {
      some.forEach((row) => (target.checked ? selected.set(key(row), row) : selected.delete(key(row))));
      ctx.redraw();
    };
    const checked = chosen === some.length;
    return h("input", { type: "checkbox", "aria-label": name, checked, indeterminate: chosen && !checked, onchange });
  };
  const cell = (row) => (column, i) => h(i ? "td" : "th",
    { scope: i ? null : "row", class: column.num && "num", "data-title": column.title }, column.cell(row));
  return [
    h("div.scroll", h("table", { id, "aria-label": label },
      h("thead", h("tr",
        selected && h("td.select", checkbox("Select all on this page", rows)),
        columns.map((column) => h("th", { scope: "col", class: column.num && "num" }, column.title)),
        actions && h("th", { scope: "col" }, h("span.unseen", "Actions")))),
      h("tbody", rows.map((row) => h("tr", { key: key(row) },
        selected && h("td.select", checkbox(`Select ${row.name}`, [row])),
        columns.map(cell(row)),
        actions && h("td.actions", h("div.buttons", actions(row)))))))),
    pager,
  ];
}

function page(ctx, spec) {
  const tokens = trail(ctx, spec.id);
  const remote = "next" in spec;
  let { rows, next, total } = spec;
  if (!remote) {
    total = rows.length;
    while (tokens.at(-1) >= total) tokens.pop();
    const from = tokens.at(-1) ?? 0;
    next = from + pageSize < total && from + pageSize;
    rows = rows.slice(from, from + pageSize);
  }
  const turn = (text, possible, change) => h("button", {
    type: "button", "aria-disabled": !possible,
    onclick() {
      if (!possible) return;
      change();
      if (remote) ctx.refresh();
      else ctx.redraw();
    },
  }, text);
  const pager = Boolean(next || tokens.length) && h("nav.pager", { "aria-label": `Pages of ${spec.label}` },
    h("span", `Page ${tokens.length + 1}`, total > 0 && ` of ${number(Math.ceil(total / pageSize))}`),
    turn("Previous", tokens.length, () => tokens.pop()),
    turn("Next", next, () => tokens.at(-1) !== next && tokens.push(next)));
  return { rows, pager };
}

export function search(ctx, label) {
  return h("input.search", {
    type: "search", "aria-label": label, placeholder: label, value: ctx.query.q ?? "", spellcheck: "false",
    oninput({ target }) {
      clearTimeout(ctx.state.searchTimer);
      ctx.state.searchTimer = setTimeout(() => ctx.setQuery({ q: target.value.trim() }), typingPause);
    },
  });
}
