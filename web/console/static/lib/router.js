// Addresses within the console are fragments, such as #/volumes/db?tab=backups.

export const href = (...parts) => "#/" + parts.map(encodeURIComponent).join("/");

export function go(hash) {
  location.hash = hash;
}

export function queryString(query = {}) {
  const pairs = Object.entries(query).flatMap(([name, value]) => [value].flat().map((one) => [name, one]));
  const text = String(new URLSearchParams(pairs.filter(([, value]) => value != null)));
  return text && "?" + text;
}

// match returns the route of a fragment with its parameters. The route is undefined if there is none.
export function match(routes, hash) {
  const [, path, search] = /^#?\/?([^?]*)(.*)$/s.exec(hash);
  const found = { path, params: {}, query: Object.fromEntries(new URLSearchParams(search)) };
  let parts;
  try {
    parts = path.replace(/\/$/, "").split("/").map(decodeURIComponent);
  } catch {
    return found;
  }
  const fits = (pattern) => pattern.length === parts.length && pattern.every((p, i) => p[0] === ":" || p === parts[i]);
  found.route = routes.find((route) => fits(route.path.split("/")));
  found.route?.path.split("/").forEach((p, i) => {
    if (p[0] === ":") found.params[p.slice(1)] = parts[i];
  });
  return found;
}
