// The History tab: route changes merged with instance and alarm events.

/** @import { Child } from '../dom.js' */
/** @import { Tone } from '../parts.js' */
/** @import { HistoryResponse, RouteChange, Timeline, TimelineEntry } from 'trimtab-api' */
import { get, servicePath } from '../api.js';
import { h } from '../dom.js';
import { author, label, rulesText, timeOfDay, weights } from '../format.js';
import { ago, empty, icon, loadingState } from '../parts.js';
import { Polled } from '../polled.js';

/** @typedef {{key: string, at: string, tone: Tone, text: Child, detail?: Child}} Entry */

/** @type {Record<string, [Tone, string]>} */
const EVENTS = {
  joined: ['plain', 'Registered'],
  suspect: ['warn', 'Missed keepalives'],
  revived: ['plain', 'Keepalives resumed'],
  draining: ['plain', 'Draining'],
  undrained: ['plain', 'Undrained'],
  removed: ['plain', 'Removed'],
  alarm_firing: ['bad', 'Alarm firing'],
  alarm_resolved: ['good', 'Alarm resolved'],
};

/**
 * @param {string} service
 * @param {Polled<HistoryResponse>} history Polled by the page, which shares it with the charts.
 */
export function historyTab(service, history) {
  /** @type {Polled<Timeline>} */
  const timeline = new Polled(2000, () => get(`${servicePath(service)}/timeline`));
  return () => {
    const changes = history.value?.changes.map(changeEntry) ?? [];
    const events = timeline.poll()?.entries.map(eventEntry) ?? [];
    // RFC 3339 timestamps of equal precision sort lexicographically.
    const entries = [...changes, ...events].sort(
      (a, b) => Number(a.at < b.at) - Number(a.at > b.at),
    );
    return [
      loadingState('history', history) || loadingState('events', timeline),
      entries.length > 0
        ? h('ol.history', {}, entries.map(item))
        : history.value && empty('No changes yet'),
      h(
        'p.caption',
        {},
        'The last 100 instance and alarm events are kept in memory until the replica restarts.',
      ),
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
    detail: [
      `Revision ${change.revision}`,
      by && ` by ${by}`,
      change.reason && `: ${change.reason}`,
    ],
  };
}

/**
 * @param {TimelineEntry} entry
 * @returns {Entry}
 */
function eventEntry({ at, kind, subject }) {
  const [tone, text] = EVENTS[kind] ?? ['plain', label(kind)];
  return {
    key: `${at} ${kind} ${subject}`,
    at: at ?? '',
    tone,
    text: [h('span.muted', {}, text), ' ', subject],
  };
}

/** @param {Entry} entry */
function item({ key, at, tone, text, detail }) {
  return h(
    'li',
    { key, class: tone },
    h('span.muted', {}, at && timeOfDay(Date.parse(at))),
    icon(tone),
    h('div', {}, h('p', {}, text), detail && h('p.detail', {}, detail)),
    h('span.muted.age', {}, ago(at)),
  );
}
