// The Policy tab: routing rules and load balancing settings.

/** @import { DescribeResponse } from 'trimtab-api' */
import { commandLine } from '../actions.js';
import { h } from '../dom.js';
import { duration, label, latency, plural, ruleText } from '../format.js';
import { command, empty, facts, notice } from '../parts.js';

/** @type {Record<string, string>} */
const BALANCING = {
  'least-loaded': 'Least loaded: the better of two random instances',
  'round-robin': 'Round robin: each instance in turn, by capacity',
  'consistent-hash': 'Consistent hash: by request key',
};
/** @type {Record<string, string>} */
const FALLBACK = {
  dark: 'Standby groups, then groups that never had weight',
  standby: 'Standby groups only',
  none: 'None: requests fail',
};

/** @param {DescribeResponse} status */
export function policyTab({ service, route, unsupported }) {
  if (!route?.policy)
    return empty(
      'No policy yet',
      h('p', {}, 'A policy is created when the first instance becomes ready.'),
    );
  const { balancing, fallback, prefer_zone, subset_size, slow_start_ms, outliers } = route.policy;
  const ejection = outliers?.enabled && [
    `Eject after ${plural(outliers.consecutive_failures, 'consecutive failure')}, `,
    `initially for ${latency(outliers.base_ejection_ms)}. At most ${outliers.max_ejected_percent}% of a group`,
  ];
  const rules = route.rules.map((rule, index) => h('p', {}, `${index + 1}. ${ruleText(rule)}`));
  return h(
    'div.card-body',
    {},
    unsupported.map(({ callers, kind, setting, reason }) =>
      notice('warn', `${plural(callers, 'caller')} (${kind}) cannot apply ${setting}: ${reason}.`),
    ),
    facts('pairs.wide', [
      ['Rules', rules.length > 0 ? rules : 'None'],
      ['Load balancing', BALANCING[balancing] ?? label(balancing)],
      [
        'Zone affinity',
        prefer_zone ? 'Callers prefer instances in their own zone' : 'No preference',
      ],
      [
        'Connections',
        `${subset_size ? plural(subset_size, 'instance') : 'All instances'} per group`,
      ],
      ['Slow start', slow_start_ms ? duration(slow_start_ms) : 'Off'],
      ['Outlier detection', ejection || 'Off'],
      ['Fallback', FALLBACK[fallback] ?? label(fallback)],
    ]),
    h(
      'div.actions',
      {},
      h('span.muted', {}, 'Edit with the CLI:'),
      ['rules', 'policy'].map((name) => command(commandLine([name, service, '--help']))),
    ),
  );
}
