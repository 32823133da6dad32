// The tab with the services that call this service, and those that it calls.

/** @import { Child } from '../dom.js' */
/** @import { Polled } from '../polled.js' */
/** @import { CallerList, Dependency } from 'trimtab-api' */
import { ROOT, servicePath } from '../api.js';
import { warnings } from '../dialog.js';
import { h } from '../dom.js';
import { NOTHING, count } from '../format.js';
import { loadingState, table } from '../parts.js';

/** @type {(service: string, list: Polled<CallerList>) => Child} */
export function dependenciesTab(service, list) {
  const answer = list.poll();
  return [loadingState('the dependencies', list), answer && [
    warnings(answer.warnings),
    h('p.toolbar.muted', {}, 'From the services that connected callers watch. Callers by DNS or a gateway name no ',
      'service, and Eureka callers are not listed.'),
    h('div.dependencies', {},
      direction('Called by', 'caller_service', answer.dependencies.filter((entry) => entry.service === service)),
      direction('Calls', 'service', answer.dependencies.filter((entry) => entry.caller_service === service))),
  ]];
}

/** @type {(title: string, other: 'service' | 'caller_service', entries: Dependency[]) => Child} */
function direction(title, other, entries) {
  const rows = entries.map(({ [other]: name, caller_group: group, callers }) => ({
    key: `${name} ${group}`,
    cells: [
      name ? h('a.link', { href: `${ROOT}${servicePath(name)}?tab=dependencies` }, name) : h('span.muted', {}, 'Not named'),
      group || NOTHING,
      count(callers),
    ],
  }));
  return h('div', {}, h('h2.toolbar', {}, title), rows.length > 0
    ? table(title, ['Service', 'Release of the callers', '>Callers'], rows)
    : h('p.toolbar.muted', {}, 'None known.'));
}
