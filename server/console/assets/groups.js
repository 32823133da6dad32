// Group colors, labels and weight bars.

/** @import { Route } from 'trimtab-api' */
import { h } from './dom.js';
import { share } from './format.js';

/** Size of the palette in styles/base.css. */
const COLORS = 6;

/** @type {Map<string, Map<string, number>>} */
const colorsByService = new Map();

/**
 * Assigns group colors deterministically so that they're consistent across pages.
 * @param {import('trimtab-api').DescribeResponse} status
 */
export function assignColors({ service, groups }) {
  colorsByService.delete(service);
  // Groups can outnumber colors, so unused groups only get one when a chart needs it.
  for (const group of groups.filter(isInUse)) color(service, group.name);
}

/** @param {import('trimtab-api').GroupStatus} group */
export const isInUse = ({ instances, intended_basis_points: weight, requests }) =>
  instances > 0 || weight > 0 || requests > 0;

/**
 * Returns the class that sets `--group`, hashing the name and skipping colors already taken.
 * @param {string} service
 * @param {string} group Empty for requests that had no available instance.
 */
export function color(service, group) {
  if (group === '') return 'color-none';
  const assigned = colorsByService.get(service) ?? new Map();
  colorsByService.set(service, assigned);
  if (!assigned.has(group)) {
    // Summing gives consecutive releases adjacent palette entries, which contrast the most.
    let index = [...group].reduce((sum, letter) => sum + letter.charCodeAt(0), 0) % COLORS;
    const taken = new Set([...assigned.values()].slice(0, COLORS - 1));
    while (taken.has(index)) index = (index + 1) % COLORS;
    assigned.set(group, index);
  }
  return `color-${assigned.get(group)}`;
}

/**
 * @param {string} service
 * @param {string} group
 */
export function groupName(service, group) {
  return h('span.group', { class: color(service, group) }, group || 'no instance');
}

/**
 * Renders a route's weights as a stacked bar with a legend.
 * @param {string} service
 * @param {Route | null} route
 */
export function weightBar(service, route) {
  if (!route) return h('span.muted', {}, 'No route yet');
  const weights = Object.entries(route.weights);
  return h(
    'div.weights',
    {},
    h(
      'div.weights-bar',
      {},
      weights.map(([group, weight]) =>
        h('span', { key: group, class: color(service, group), style: { 'flex-grow': weight } }),
      ),
    ),
    h(
      'div.weights-names',
      {},
      weights.map(([group, weight]) =>
        h(
          'span',
          { key: group },
          groupName(service, group),
          ' ',
          h('span.muted', {}, share(weight)),
        ),
      ),
    ),
  );
}
