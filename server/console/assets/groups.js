// Shows groups: the colour of each, its name, and the weights of a route.

/** @import { Route } from 'trimtab-api' */
import { h } from './dom.js';
import { share } from './format.js';

/** styles/base.css has this many colours. */
const COLOURS = 6;

/** @type {Map<string, Map<string, number>>} */
const coloursByService = new Map();

/**
 * Gives the groups of a service their colours. These follow only from its description, so they are the same on each page.
 * @param {import('trimtab-api').DescribeResponse} status
 */
export function assignColours({ service, groups }) {
  coloursByService.delete(service);
  // There may be more groups than colours. Those that are not in use get the remaining ones when a chart needs them.
  for (const group of groups.filter(isInUse)) colour(service, group.name);
}

/** @param {import('trimtab-api').GroupStatus} group */
export const isInUse = ({ instances, intended_basis_points: weight, requests }) => instances > 0 || weight > 0 || requests > 0;

/**
 * Returns the class that sets `--group`. The colour follows from the name, unless another group of the service has it.
 * @param {string} service
 * @param {string} group Empty: the calls that found no instance.
 */
export function colour(service, group) {
  if (group === '') return 'colour-none';
  const assigned = coloursByService.get(service) ?? new Map();
  coloursByService.set(service, assigned);
  if (!assigned.has(group)) {
    // With a sum, consecutive releases get neighbours in the palette, which differ most.
    let index = [...group].reduce((sum, letter) => sum + letter.charCodeAt(0), 0) % COLOURS;
    const taken = new Set([...assigned.values()].slice(0, COLOURS - 1));
    while (taken.has(index)) index = (index + 1) % COLOURS;
    assigned.set(group, index);
  }
  return `colour-${assigned.get(group)}`;
}

/**
 * @param {string} service
 * @param {string} group
 */
export function groupName(service, group) {
  return h('span.group', { class: colour(service, group) }, group || 'no instance');
}

/**
 * A bar of the weights, with their names and numbers.
 * @param {string} service
 * @param {Route | null} route
 */
export function weightBar(service, route) {
  if (!route) return h('span.muted', {}, 'No route yet');
  const weights = Object.entries(route.weights);
  return h('div.weights', {},
    h('div.weights-bar', {}, weights.map(([group, weight]) =>
      h('span', { key: group, class: colour(service, group), style: { 'flex-grow': weight } }))),
    h('div.weights-names', {}, weights.map(([group, weight]) =>
      h('span', { key: group }, groupName(service, group), ' ', h('span.muted', {}, share(weight))))));
}
