// Service health badges, and alarm lists with suggested actions.

/** @import { Tone } from './parts.js' */
/** @import { Alarm, DescribeResponse } from 'trimtab-api' */
import { suggestedAction } from './actions.js';
import { ROOT, servicePath } from './api.js';
import { conditionBadge } from './deploy.js';
import { actionButton, prose } from './dialog.js';
import { h } from './dom.js';
import { label, timeOfDay } from './format.js';
import { ago, badge, command, icon } from './parts.js';

/** @type {Record<string, Tone>} */
const HEALTH_TONES = { down: 'bad', degraded: 'bad', starting: 'info', healthy: 'good' };

/** @param {DescribeResponse} service */
export const likelyCause = ({ alarms }) => alarms.find((alarm) => alarm.likely_cause)?.likely_cause;

/**
 * Whether an alarm states the service's error rate. It can use another period or leave out a
 * release that just lost its traffic, so a second figure would seem to contradict it.
 * @param {DescribeResponse} service
 */
export const hasErrorRateAlarm = ({ alarms }) =>
  alarms.some(({ kind }) => kind === 'high_error_rate');

/** @param {DescribeResponse} service */
export function healthBadge(service) {
  const { health, rollout } = service;
  // Reserve red for the root cause so that operators look there first.
  if (health === 'degraded' && likelyCause(service)) return badge('warn', 'Affected');
  // Canary analysis can find a problem before any alarm does, and a hold may mean no problem at all.
  const isOnlyHeld = service.alarms.every(({ kind }) => kind === 'rollout_held');
  if (isOnlyHeld && rollout?.status?.problem) return conditionBadge(rollout.status);
  if (health === 'degraded' && isOnlyHeld && rollout?.state === 'held')
    return badge('warn', 'Rollout held');
  return badge(HEALTH_TONES[health] ?? 'plain', label(health));
}

/** @param {Alarm[]} alarms */
export function alarmList(alarms) {
  return alarms.length > 0 && h('ul.alarms', { 'aria-label': 'Alarms' }, alarms.map(alarmItem));
}

/** @param {Alarm} alarm */
function alarmItem(alarm) {
  const tone = alarm.severity === 'warning' ? 'warn' : 'bad';
  const action = alarm.action && suggestedAction(alarm.action);
  const since = alarm.since && [
    ` · since ${timeOfDay(Date.parse(alarm.since))}, `,
    ago(alarm.since),
  ];
  return h(
    'li.alarm',
    { key: `${alarm.kind} ${alarm.group} ${alarm.replica_id}`, class: tone },
    icon(tone),
    h(
      'div.alarm-text',
      {},
      h('p.alarm-message', {}, prose(alarm.message)),
      alarm.details.map((sentence) => h('p', {}, prose(sentence))),
      alarm.likely_cause && h('p', {}, 'Likely cause: ', pageLink(alarm.likely_cause)),
      h('p.muted', {}, label(alarm.severity), since),
    ),
    (alarm.advice || alarm.action) &&
      h(
        'div.alarm-action',
        { class: !action && 'below' },
        alarm.advice && h('span', {}, prose(alarm.action ? `${alarm.advice}:` : alarm.advice)),
        action
          ? actionButton(action, action.isDestructive ? 'danger' : 'primary')
          : alarm.action && linkOrCommand(alarm.action),
      ),
  );
}

/** @param {import('trimtab-api').Action} action */
function linkOrCommand({ kind, service, command: line }) {
  return kind === 'show_service' ? pageLink(service) : command(line);
}

/** @param {string} service */
const pageLink = (service) => h('a.link', { href: ROOT + servicePath(service) }, service);
