// Table sort order, stored in the URL as `?sort=Requests`, or `?sort=-Requests` for descending.

import { parameter, setParameters } from './address.js';

/** Natural ordering: web-2 sorts before web-10. */
export const byName = new Intl.Collator('en', { numeric: true }).compare;

/**
 * @typedef {object} Sorting
 * @property {string[]} headings The columns that can be sorted.
 * @property {() => void} [changed]
 */

/** @param {string[]} headings */
export function chosenOrder(headings) {
  const heading = parameter('sort').replace(/^-/, '');
  return headings.includes(heading)
    ? { heading, descending: heading !== parameter('sort') }
    : undefined;
}

/**
 * Cycles through both directions and the default order. Numeric columns start descending.
 * @type {(heading: string, isNumber: boolean) => void}
 */
export function nextOrder(heading, isNumber) {
  const orders = isNumber ? [`-${heading}`, heading, ''] : [heading, `-${heading}`, ''];
  setParameters({ sort: orders[(orders.indexOf(parameter('sort')) + 1) % orders.length] });
}

/**
 * Creates a client-side sorter for a fully loaded list.
 * @template T
 * @param {Record<string, (item: T) => string | number>} values Sort key for each column.
 */
export function sortingBy(values) {
  const headings = Object.keys(values);
  const sorted = (/** @type {T[]} */ items) => {
    const order = chosenOrder(headings);
    if (!order) return items;
    return [...items].sort((first, second) => {
      const [a, b] = (order.descending ? [second, first] : [first, second]).map(
        values[order.heading],
      );
      return typeof a === 'number' ? a - Number(b) : byName(a, String(b));
    });
  };
  return { headings, sorted };
}
