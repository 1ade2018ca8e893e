// Views are trees of plain objects. render changes only what differs in the document, so typing, focus and
// selection survive a refresh. Strings become text nodes, and nothing is ever parsed as HTML.

const svgNamespace = "http://www.w3.org/2000/svg";

class View {
  constructor(tag, props, children) {
    Object.assign(this, { tag, props, children });
  }
}

export const isProps = (x) => x != null && Object.getPrototypeOf(x) === Object.prototype;

// h("td.num", {title: "Size"}, "10G") describes an element. The properties are optional.
export function h(selector, ...children) {
  const props = isProps(children[0]) ? { ...children.shift() } : {};
  const [tag, ...classes] = selector.split(".");
  props.class = [...classes, props.class].filter(Boolean).join(" ") || null;
  return new View(tag || "div", props, children);
}

// A child without a key is known by its position, in which absent siblings count.
function flatten(child, position, out) {
  if (Array.isArray(child)) {
    child.forEach((c, i) => flatten(c, `${position}.${i}`, out));
  } else if (child instanceof View) {
    const key = `${child.tag}=${child.props.key}`;
    out.set(child.props.key == null || out.has(key) ? child.tag + position : key, child);
  } else if (child != null && child !== "" && typeof child !== "boolean") {
    out.set(position, String(child));
  }
  return out;
}

const keys = new WeakMap();
const lastProps = new WeakMap();

// render makes the children of parent match the views.
export function render(parent, views) {
  const wanted = flatten(views, "", new Map());
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    if (wanted.has(keys.get(node))) kept.set(keys.get(node), node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [key, view] of wanted) {
    const node = kept.get(key) ?? create(parent, view);
    keys.set(node, key);
    if (view instanceof View) update(node, view);
    else if (node.data !== view) node.data = view;
    if (node === next) {
      next = next.nextSibling;
    } else {
      const focused = document.activeElement;
      parent.insertBefore(node, next);
      if (node.contains(focused)) focused.focus({ preventScroll: true });
    }
  }
}

function create(parent, view) {
  if (!(view instanceof View)) return document.createTextNode(view);
  const svg = view.tag === "svg" || parent.namespaceURI === svgNamespace;
  return svg ? document.createElementNS(svgNamespace, view.tag) : document.createElement(view.tag);
}

function update(element, { props, children }) {
  const old = lastProps.get(element) ?? {};
  lastProps.set(element, props);
  for (const name of Object.keys({ ...old, ...props })) {
    if (name === "checked" || name === "indeterminate") element[name] = Boolean(props[name]);
    else if (name !== "key" && props[name] !== old[name]) set(element, name, props[name], old[name]);
  }
  render(element, children);
  // After the children, because a select needs its options.
  if (props.value !== old.value && element.matches("input, select, textarea") && element !== document.activeElement) {
    element.value = props.value ?? "";
  }
}

function set(element, name, value, old) {
  if (name.startsWith("on")) {
    if (old) element.removeEventListener(name.slice(2), old);
    if (value) element.addEventListener(name.slice(2), value);
  } else if (name === "style") {
    for (const property of Object.keys({ ...old, ...value })) {
      if (property.includes("-")) element.style.setProperty(property, value?.[property] ?? "");
      else element.style[property] = value?.[property] ?? "";
    }
  } else if (name.startsWith("aria-") && value != null) {
    element.setAttribute(name, value);
  } else if (value == null || value === false) {
    element.removeAttribute(name);
  } else if (name !== "value" || !element.matches("input, select, textarea")) {
    element.setAttribute(name, value === true ? "" : value);
  }
}
