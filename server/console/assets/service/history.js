// The tab with the changes of a service, merged with the events of its instances and alarms.

/** @import { Child } from '../dom.js' */
/** @import { Tone } from '../parts.js' */
/** @import { HistoryResponse, RouteChange, Timeline, TimelineEntry } from 'trimtab-api' */
import { get, servicePath } from '../api.js';
import { h } from '../dom.js';
import { author, label, rulesText, share, timeOfDay, weights } from '../format.js';
import { ago, empty, icon, loadingState } from '../parts.js';
import { Polled } from '../polled.js';

/** @typedef {{key: string, at: string, tone: Tone, text: Child, detail?: Child}} Entry */

/** @type {Record<string, [Tone, string]>} */
const EVENTS = {
  joined: ['plain', 'Joined'],
  suspect: ['warn', 'Stopped its keepalives'],
  revived: ['plain', 'Sends keepalives again'],
  draining: ['plain', 'Draining'],
  undrained: ['plain', 'No longer draining'],
  removed: ['plain', 'Removed'],
  alarm_firing: ['bad', 'Alarm firing'],
  alarm_resolved: ['good', 'Alarm resolved'],
};

/**
 * @param {string} service
 * @param {Polled<HistoryResponse>} history The page polls it, because the charts need it too.
 */
export function historyTab(service, history) {
  /** @type {Polled<Timeline>} */
  const timeline = new Polled(2000, () => get(`${servicePath(service)}/timeline`));
  return () => {
    const changes = history.value?.changes.map(changeEntry) ?? [];
    const events = timeline.poll()?.entries.map(eventEntry) ?? [];
    // Times in RFC 3339 with equal precision have the order of their texts.
    const entries = [...changes, ...events].sort((a, b) => Number(a.at < b.at) - Number(a.at > b.at));
    return [
      loadingState('the history', history) || loadingState('the events', timeline),
      entries.length > 0 ? h('ol.history', {}, entries.map(item)) : history.value && empty('No changes yet'),
      h('p.caption', {}, 'The replica keeps the last 100 events of instances and alarms in memory, from its start on.'),
    ];
  };
}

/** @param {RouteChange} change */
function subjectOf({ subject, before, after, kind }) {
  if (subject || !after) return subject ?? '';
  if (kind === 'rules') return rulesText(after);
  return before && kind !== 'policy' ? `${weights(before)} → ${weights(after)}` : weights(after);
}

/** @param {RouteChange} change */
export const changeText = (change) => `${label(change.kind)}: ${subjectOf(change)}`;

/**
 * A label for a chart, such as "v42 25%". The chart leaves the group out if there is little room.
 * @param {RouteChange} change
 */
export function shortChangeText({ kind, before, after, subject }) {
  const raised = Object.entries(after?.weights ?? {}).find(([group, weight]) => weight > (before?.weights[group] ?? 0));
  if (before && raised && kind !== 'rollback') return [h('span', {}, `${raised[0]} `), share(raised[1])];
  return kind === 'rollout' && subject ? subject : label(kind);
}

/**
 * @param {RouteChange} change
 * @returns {Entry}
 */
function changeEntry(change) {
  const by = author(change);
  return {
    key: `${change.revision} ${change.kind}`,
    at: change.at ?? '',
    tone: 'info',
    text: [h('strong', {}, label(change.kind)), ' ', subjectOf(change)],
    detail: [`Revision ${change.revision}`, by && ` by ${by}`, change.reason && `: ${change.reason}`],
  };
}

/**
 * @param {TimelineEntry} entry
 * @returns {Entry}
 */
function eventEntry({ at, kind, subject }) {
  const [tone, text] = EVENTS[kind] ?? ['plain', label(kind)];
  return { key: `${at} ${kind} ${subject}`, at: at ?? '', tone, text: [h('span.muted', {}, text), ' ', subject] };
}

/** @param {Entry} entry */
function item({ key, at, tone, text, detail }) {
  return h('li', { key, class: tone },
    h('span.muted', {}, at && timeOfDay(Date.parse(at))),
    icon(tone),
    h('div', {}, h('p', {}, text), detail && h('p.detail', {}, detail)),
    h('span.muted.age', {}, ago(at)));
}
