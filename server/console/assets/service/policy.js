// The tab with the rules and the policy of a service, in words.

/** @import { DescribeResponse } from 'trimtab-api' */
import { commandLine } from '../actions.js';
import { h } from '../dom.js';
import { duration, label, latency, plural, ruleText } from '../format.js';
import { command, empty, facts, notice } from '../parts.js';

/** @type {Record<string, string>} */
const BALANCING = {
  'least-loaded': 'Least loaded: the better of two random instances',
  'round-robin': 'Round robin: each instance in turn, by capacity',
  'consistent-hash': 'Consistent hash: by the key of the call',
};
/** @type {Record<string, string>} */
const FALLBACK = {
  dark: 'Standby groups, then groups that never had weight',
  standby: 'Only standby groups',
  none: 'None: the calls fail',
};

/** @param {DescribeResponse} status */
export function policyTab({ service, route, unsupported }) {
  if (!route?.policy) return empty('No policy yet', h('p', {}, 'A service gets one with its first ready instance.'));
  const { balancing, fallback, prefer_zone, subset_size, slow_start_ms, outliers } = route.policy;
  const ejection = outliers?.enabled && [
    `After ${plural(outliers.consecutive_failures, 'failure')} in a row, `,
    `first for ${latency(outliers.base_ejection_ms)}. At most ${outliers.max_ejected_percent}% of a group`,
  ];
  const rules = route.rules.map((rule, index) => h('p', {}, `${index + 1}. ${ruleText(rule)}`));
  return h('div.card-body', {},
    unsupported.map(({ callers, kind, setting, reason }) =>
      notice('warn', `${plural(callers, 'caller')} (${kind}) cannot obey ${setting}: ${reason}.`)),
    facts('pairs.wide', [
      ['Rules', rules.length > 0 ? rules : 'None'],
      ['Balancing', BALANCING[balancing] ?? label(balancing)],
      ['Zones', prefer_zone ? 'Callers prefer instances in their own zone' : 'No preference'],
      ['Connections', `To ${subset_size ? plural(subset_size, 'instance') : 'all instances'} of each group`],
      ['Slow start of a new instance', slow_start_ms ? duration(slow_start_ms) : 'Off'],
      ['Ejection of an instance', ejection || 'Off'],
      ['Fallback', FALLBACK[fallback] ?? label(fallback)],
    ]),
    h('div.actions', {},
      h('span.muted', {}, 'To change them:'),
      ['rules', 'policy'].map((name) => command(commandLine([name, service, '--help'])))));
}
