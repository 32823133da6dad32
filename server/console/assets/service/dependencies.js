// The tab with the services that call this service, and those that it calls.

/** @import { Child } from '../dom.js' */
/** @import { Polled } from '../polled.js' */
/** @import { ServiceMap } from 'trimtab-api' */
import { ROOT, servicePath } from '../api.js';
import { h } from '../dom.js';
import { NOTHING, latency, percent, rate, ratio } from '../format.js';
import { loadingState, table } from '../parts.js';

const COLUMNS = ['Service', 'Calling release', '>Requests', '>Failed', '>Latency'];
const FAILED_SHARE_MARKED = 0.01;

/** @type {(service: string, map: Polled<ServiceMap>) => Child} */
export function dependenciesTab(service, map) {
  const answer = map.poll();
  return [loadingState('the dependencies', map), answer && [
    h('p.toolbar.muted', {}, h('span', {}, 'From the calls of the last 10 s. DNS and Eureka callers report none. ',
      h('a.link', { href: `${ROOT}/map?service=${encodeURIComponent(service)}` }, 'Show on the map'))),
    h('div.dependencies', {},
      direction('Called by', answer, service, ['service', 'caller_service']),
      direction('Calls', answer, service, ['caller_service', 'service'])),
  ]];
}

/** @typedef {'service' | 'caller_service'} End */

/** @type {(title: string, map: ServiceMap, service: string, ends: [End, End]) => Child} */
function direction(title, { dependencies, window_ms }, service, [own, other]) {
  const entries = dependencies.filter((entry) => entry[own] === service);
  const rows = entries.map(({ [other]: name, caller_group: group, requests, errors, latency_mean_ms: mean }) => ({
    key: `${name} ${group}`,
    cells: [
      name ? h('a.link', { href: `${ROOT}${servicePath(name)}?tab=dependencies` }, name) : h('span.muted', {}, 'Not named'),
      group || NOTHING,
      rate(requests, window_ms),
      h('span', { class: errors > requests * FAILED_SHARE_MARKED && 'over' }, percent(ratio(errors, requests))),
      latency(mean),
    ],
  }));
  return h('div', {}, h('h2.toolbar', {}, title),
    rows.length > 0 ? table(title, COLUMNS, rows) : h('p.toolbar.muted', {}, 'None known.'));
}
