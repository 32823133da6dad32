// The Dependencies tab: a service's inbound and outbound traffic.

/** @import { Child } from '../dom.js' */
/** @import { Polled } from '../polled.js' */
/** @import { ServiceMap } from 'trimtab-api' */
import { ROOT, servicePath } from '../api.js';
import { h } from '../dom.js';
import { latency, NO_VALUE, percent, rate, ratio } from '../format.js';
import { loadingState, table } from '../parts.js';

const COLUMNS = ['Service', 'Caller release', '>Requests', '>Error rate', '>Latency'];
const ERROR_RATE_HIGHLIGHT = 0.01;

/** @type {(service: string, map: Polled<ServiceMap>) => Child} */
export function dependenciesTab(service, map) {
  const response = map.poll();
  return [
    loadingState('dependencies', map),
    response && [
      h(
        'p.toolbar.muted',
        {},
        h(
          'span',
          {},
          'Based on traffic in the last 10 s. DNS and Eureka callers do not report traffic. ',
          h(
            'a.link',
            { href: `${ROOT}/map?service=${encodeURIComponent(service)}` },
            'View on map',
          ),
        ),
      ),
      h(
        'div.dependencies',
        {},
        direction('Inbound', response, service, ['service', 'caller_service']),
        direction('Outbound', response, service, ['caller_service', 'service']),
      ),
    ],
  ];
}

/** @typedef {'service' | 'caller_service'} End */

/** @type {(title: string, map: ServiceMap, service: string, ends: [End, End]) => Child} */
function direction(title, { dependencies, window_ms }, service, [own, other]) {
  const entries = dependencies.filter((entry) => entry[own] === service);
  const rows = entries.map(
    ({ [other]: name, caller_group: group, requests, errors, latency_mean_ms: mean }) => ({
      key: `${name} ${group}`,
      cells: [
        name
          ? h('a.link', { href: `${ROOT}${servicePath(name)}?tab=dependencies` }, name)
          : h('span.muted', {}, 'Unidentified'),
        group || NO_VALUE,
        rate(requests, window_ms),
        h(
          'span',
          { class: errors > requests * ERROR_RATE_HIGHLIGHT && 'over' },
          percent(ratio(errors, requests)),
        ),
        latency(mean),
      ],
    }),
  );
  return h(
    'div',
    {},
    h('h2.toolbar', {}, title),
    rows.length > 0
      ? table(title, COLUMNS, rows)
      : h('p.toolbar.muted', {}, 'No traffic observed.'),
  );
}
