// Shows alarms, each with its start and the action that it proposes.

/** @import { Alarm } from 'trimtab-api' */
import { proposal } from './actions.js';
import { actionButton } from './dialog.js';
import { h } from './dom.js';
import { label, sentence, timeOfDay } from './format.js';
import { ago, command, icon } from './parts.js';

/** @param {Alarm[]} alarms */
export function alarmList(alarms) {
  return alarms.length > 0 && h('ul.alarms', { 'aria-label': 'Alarms' }, alarms.map(alarmItem));
}

/** @param {Alarm} alarm */
function alarmItem(alarm) {
  const tone = alarm.severity === 'warning' ? 'warn' : 'bad';
  const action = proposal(alarm);
  const line = alarm.action?.command;
  const since = alarm.since && [` · since ${timeOfDay(Date.parse(alarm.since))}, `, ago(alarm.since)];
  return h('li.alarm', { key: `${alarm.kind} ${alarm.group} ${alarm.replica_id}`, class: tone },
    icon(tone),
    h('div.alarm-text', {},
      h('p.alarm-message', {}, sentence(alarm.message)),
      h('p.muted', {}, label(alarm.severity), since)),
    (alarm.advice || alarm.action) && h('div.alarm-action', { class: !action && 'below' },
      alarm.advice && h('span', {}, alarm.action ? `${alarm.advice}:` : sentence(alarm.advice)),
      action && actionButton(action, action.isUrgent ? 'danger' : 'primary'),
      line && command(line)));
}
