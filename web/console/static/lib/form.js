// The fields of a dialog: what was typed, what it means, and what is wrong with it.
import { h } from "./dom.js";
import { parseAge, parseNumber, parseSize } from "./format.js";
import { prose } from "./ui.js";

const parsers = { size: parseSize, age: parseAge, number: parseNumber };
const choices = (field) => (field.options ?? []).map((option) => (Array.isArray(option) ? option : [option, option]));

function initial(field) {
  if (field.type === "checkbox") return Boolean(field.value);
  return String(field.value ?? (field.type === "select" ? choices(field)[0]?.[0] : null) ?? "");
}

let forms = 0;

export class Form {
  errors = new Map();
  #id = `form${++forms}`;

  constructor(fields, changed) {
    this.fields = fields.filter(Boolean);
    this.changed = changed;
    this.input = Object.fromEntries(this.fields.map((field) => [field.name, initial(field)]));
  }

  get shown() {
    return this.fields.filter((field) => !field.when || field.when(this.input));
  }

  // typed has the text of each field. A hidden field is empty.
  get typed() {
    const shown = this.shown;
    return Object.fromEntries(this.fields.map((field) => {
      const value = shown.includes(field) ? this.input[field.name] : field.type !== "checkbox" && "";
      return [field.name, typeof value === "string" && field.type !== "password" ? value.trim() : value];
    }));
  }

  parse() {
    const values = this.typed;
    const errors = new Map();
    for (const field of this.fields) {
      const text = values[field.name];
      const parse = field.parse ?? parsers[field.type];
      if (field.required && !text && this.shown.includes(field)) errors.set(field.name, "This is required.");
      if (!parse) continue;
      values[field.name] = undefined;
      try {
        if (text !== "") values[field.name] = parse(text);
      } catch (error) {
        errors.set(field.name, error.message);
      }
    }
    return { values, errors };
  }

  // blame marks the field that an error is about, and returns whether there is one.
  blame(error) {
    const field = this.shown.find((f) => f.name === error.field) ??
      (!error.unanswered && this.shown.find((f) => f.blame?.test(error.message)));
    if (field) this.errors.set(field.name, error.message);
    return Boolean(field);
  }

  view() {
    const some = (more) => this.shown.filter((f) => Boolean(f.more) === more).map((f) => this.#field(f));
    const more = some(true);
    const open = this.fields.some((field) => field.more === "open");
    return [
      some(false), more.length > 0 && h("details", { open }, h("summary", "More settings"), h("div.columns", more)),
    ];
  }

  #field(field) {
    const id = `${this.#id}-${field.name}`;
    const error = this.errors.get(field.name);
    const label = h("label", { for: id }, field.label);
    const input = this.#input(field, {
      id, name: field.name, "aria-required": Boolean(field.required), "aria-invalid": Boolean(error),
      "aria-describedby": `${id}-note`,
      oninput: ({ target }) => {
        const file = field.type === "file" ? target.files[0] : null;
        this.input[field.name] = field.type === "checkbox" ? target.checked : file ?? target.value;
        this.errors.delete(field.name);
        field.changed?.(this.input);
        this.changed();
      },
    });
    return h("div.field", { key: field.name, class: field.type === "checkbox" && "check" },
      field.type === "checkbox" ? [input, label] : [label, input],
      h("small", { id: `${id}-note`, class: error && "fault", role: error && "alert" },
        error ? prose(error) : field.hint));
  }

  #input(field, props) {
    const value = this.input[field.name];
    const options = choices(field).map(([value, label]) => h("option", { value: String(value) }, label));
    const text = {
      ...props, value, placeholder: field.placeholder, autocomplete: "off", autocapitalize: "off", spellcheck: "false",
    };
    switch (field.type) {
      case "checkbox": return h("input", { ...props, type: "checkbox", checked: value });
      case "file": return h("input", { ...props, type: "file" });
      case "select": return h("select", { ...props, value }, options);
      case "textarea": return h("textarea", { ...text, rows: 4 });
      case "password": return h("input", { ...text, type: "password" });
    }
    const list = options.length > 0 && `${props.id}-list`;
    return [h("input", { ...text, type: "text", list }), list && h("datalist", { id: list }, options)];
  }
}

// focusFault moves the focus to the first field below root that is marked.
export function focusFault(root) {
  const input = root.querySelector("[aria-invalid=true]");
  input?.closest("details")?.setAttribute("open", "");
  input?.focus();
}
