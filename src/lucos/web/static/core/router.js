/** The address holds the view: `#/VIEW/NAME?QUERY`. */

import { Store } from "./store.js";

/** @typedef {{name: string, query: Record<string, string>}} ViewProps */

function parsed() {
  const [, view, name, query] = location.hash.match(/^#\/([^/?]*)\/?([^?]*)\??(.*)/) ?? [];
  return {
    view: view || "overview",
    name: decoded(name),
    query: Object.fromEntries(new URLSearchParams(query)),
  };
}

function decoded(text = "") {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

export const route = new Store(parsed());
addEventListener("hashchange", () => route.set(parsed()));

/** @type {(view: string, name?: string, query?: Record<string, string>) => string} */
export function href(view, name = "", query = {}) {
  const search = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
  return `#/${view}${name ? `/${encodeURIComponent(name)}` : ""}${search && `?${search}`}`;
}

/** @param {string} address */
export function go(address) {
  location.hash = address;
}

/** Leaves no entry in the browser's history. @param {string} address */
export function replaceAddress(address) {
  history.replaceState(null, "", address);
  route.set(parsed());
}

/** @param {Record<string, string>} changes */
export function setQuery(changes) {
  const { view, name, query } = route.value;
  replaceAddress(href(view, name, { ...query, ...changes }));
}
