// Command lines that are safe to paste into a shell, whatever the names in them.

class Raw {
  constructor(text) {
    this.text = text;
  }
}

// raw is not quoted. It must not contain users' text.
export const raw = (text) => new Raw(text);

// flag is left out if it has no value.
export const flag = (name, value) => (value === true ? name : present(value) && [name, value]);

export const lines = (...commands) => raw(commands.filter(Boolean).map(commandText).join("\n"));

const present = (word) => word != null && word !== false && word !== "";

function quote(word) {
  if (word instanceof Raw) return word.text;
  const text = String(word);
  if (/^[\w@%+:,./-][\w@%+=:,./-]*$/.test(text)) return text;
  // A terminal acts on pasted control characters, even between quotes.
  const control = (c) => `'$'\\x${c.charCodeAt(0).toString(16).padStart(2, "0")}''`;
  return `'${text.replaceAll("'", "'\\''").replace(/[\x00-\x1f\x7f]/g, control)}'`;
}

// commandText takes a list of words, or a finished line.
export function commandText(argv) {
  return typeof argv === "string" ? argv : [argv].flat(Infinity).filter(present).map(quote).join(" ");
}
