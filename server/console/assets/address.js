// Stores page state in the query string so that links are shareable.

import { redraw } from './redraw.js';

/** @param {string} name */
export function parameter(name) {
  return new URLSearchParams(location.search).get(name) ?? '';
}

/** @param {Record<string, string>} values An empty value removes the parameter. */
export function setParameters(values) {
  const url = new URL(location.href);
  for (const [name, value] of Object.entries(values)) {
    if (value) url.searchParams.set(name, value);
    else url.searchParams.delete(name);
  }
  history.replaceState(null, '', url);
  redraw();
}
