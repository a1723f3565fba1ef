// Routing. All view state is in the URL, such as `#/pods/shop/web-0?tab=logs`, so that links can be shared.

import { buildUrl } from './api.js';
import { redraw } from './live.js';

export const route = { parts: [], query: {} };

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

export function readRoute() {
  const [path, query] = location.hash.slice(1).split('?');
  // These segments are used in API paths, so drop dot segments to prevent path traversal.
  route.parts = path.split('/').map(decoded).filter((part) => !/^\.*$/.test(part));
  route.query = Object.fromEntries(new URLSearchParams(query));
  redraw();
}

/** Builds a link that keeps the selected namespace. */
export const link = (parts, query) =>
  buildUrl(`#/${parts.filter(Boolean).map(encodeURIComponent).join('/')}`, { ns: route.query.ns, ...query });

export const linkHere = (changes) => link(route.parts, { ...route.query, ...changes });

export function go(target) {
  location.hash = target;
}

/** Updates query parameters without adding a browser history entry. */
export function updateQuery(changes) {
  // The `hashchange` event of a click may still be pending. Starting from the old route would undo that click.
  readRoute();
  history.replaceState(null, '', linkHere(changes));
  readRoute();
}
