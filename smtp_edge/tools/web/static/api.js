// Talks to `smtpmesh web`, and builds the addresses of views. Paths are relative, to keep the token or a proxy's prefix.

export const SILENT = "The console's server does not answer, or your login has ended. Try to reload the page.";

/** Fetch the data of a view. Throws an Error whose message is meant for the operator. */
export const get = (path, query = {}) => request(`${path}?${encode(query)}`);

/** Fetch several queries, given as their parameters by path. Returns the results by path, and all that they lack. */
export async function getAll(queries) {
  const results = await Promise.all(Object.entries(queries).map(async ([path, query]) => [path, await get(path, query)]));
  const gather = key => results.flatMap(([, result]) => result[key] ?? []);
  const gaps = new Map(gather("gaps").map(gap => [gap.node, gap]));
  return { ...Object.fromEntries(results), missing: gather("missing"), gaps: [...gaps.values()] };
}

/** Send an order. Throws an Error whose message is meant for the operator. */
export const post = (path, body) =>
  request(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });

/**
 * Make an admin call that `calls.py` lists, with the fields of its request. `node` is needed if it is for one node.
 * Returns the `answers` by the name of the node, and the `missing` nodes.
 */
export const call = (method, fields, node = "") => post(`call/${method}`, { request: fields, node });

/** Return the address of a view, such as "#/queue?state=held". Empty values are left out. */
export const address = (view, query = {}) => `#/${view}?${encode(query)}`.replace(/\?$/, "");

/** Open a view. If it is open already, load its data again. */
export function go(view, query) {
  if (location.hash === address(view, query)) refresh();
  else location.hash = address(view, query);
}

/** Load the data of the open view again. */
export const refresh = () => window.dispatchEvent(new Event("refresh"));

/** Draw the open view again from the data that it has. */
export const redraw = () => window.dispatchEvent(new Event("redraw"));

const encode = query => new URLSearchParams(Object.entries(query).filter(([, value]) => value));

async function request(path, options) {
  const response = await fetch(path, options).catch(() => Promise.reject(new Error(SILENT)));
  if (response.status === 502) throw new Error(SILENT); // a proxy answers with a page of its own
  if (!response.ok) throw new Error(await response.text());
  const { result, error } = await response.json();
  if (error) throw new Error(error);
  return result;
}
