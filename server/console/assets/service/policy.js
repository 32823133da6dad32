// The tab with the policy of a service, in words.

/** @import { DescribeResponse } from 'trimtab-api' */
import { commandLine } from '../actions.js';
import { h } from '../dom.js';
import { duration, label, latency, plural } from '../format.js';
import { command, empty, facts } from '../parts.js';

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
export function policyTab({ service, route }) {
  if (!route?.policy) return empty('No policy yet', h('p', {}, 'A service gets one with its first ready instance.'));
  const { balancing, fallback, prefer_zone, subset_size, warm_up_ms, outliers } = route.policy;
  const ejection = outliers?.enabled && [
    `After ${plural(outliers.consecutive_failures, 'failure')} in a row, `,
    `first for ${latency(outliers.base_ejection_ms)}. At most ${outliers.max_ejected_percent}% of a group`,
  ];
  return h('div.card-body', {},
    facts('pairs.wide', [
      ['Balancing', BALANCING[balancing] ?? label(balancing)],
      ['Zones', prefer_zone ? 'Callers prefer instances in their own zone' : 'No preference'],
      ['Connections', `To ${subset_size ? plural(subset_size, 'instance') : 'all instances'} of each group`],
      ['Warm-up of a new group', warm_up_ms ? duration(warm_up_ms) : 'Off'],
      ['Ejection of an instance', ejection || 'Off'],
      ['Fallback', FALLBACK[fallback] ?? label(fallback)],
    ]),
    h('div.actions', {}, h('span.muted', {}, 'To change it:'), command(commandLine(['policy', service, '--help']))));
}
