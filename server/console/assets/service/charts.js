// Error rate, request rate and latency charts on a shared time axis, annotated with changes.

/** @import { Child } from '../dom.js' */
/** @import { Curve } from './plot.js' */
/** @import { Recording, Sample, Values } from './samples.js' */
/** @import { RouteChange } from 'trimtab-api' */
import { parameter, setParameters } from '../address.js';
import { h } from '../dom.js';
import { duration, label, latency, percent, perSecond, share, timeOfDay } from '../format.js';
import { color, groupName } from '../groups.js';
import { card, empty, loadingState } from '../parts.js';
import { Polled } from '../polled.js';
import { redraw } from '../redraw.js';
import { now } from '../session.js';
import { changeText } from './history.js';
import { plot } from './plot.js';
import { HOUR_MS, loadRecording, samplesOf } from './samples.js';

/**
 * @typedef {object} Scene Data shared by the charts.
 * @property {string} service
 * @property {number} from
 * @property {number} to
 * @property {Sample[]} samples
 * @property {Sample} shown The sample under the cursor, or the newest one.
 * @property {string[]} groups
 * @property {Mark[]} marks Oldest first.
 */

/** @typedef {{time: number, change: RouteChange}} Mark */

/** Options for the `range` query parameter. The default fits the available data. */
const RANGES = [
  { id: '', name: 'Auto', ms: 0 },
  { id: '5m', name: '5 min', ms: 300_000 },
  { id: '15m', name: '15 min', ms: 900_000 },
  { id: '1h', name: '1 h', ms: HOUR_MS },
];
const RANGE_MIN_MS = 30_000;
/** Data normally lags by a few seconds. A longer delay is shown as a gap. */
const DELAY_MS = 10_000;
const TICK_SECONDS = [10, 15, 30, 60, 120, 300, 600, 900];
const TICKS_MAX = 6;
const LABEL_CHANGES_MAX = 5;
/** Generous width of a label's character, and the room to the right of the plot, in pixels. */
const CHARACTER_WIDTH = 8;
const Y_AXIS_WIDTH = 50;
/** @type {Values} */
const NO_REQUESTS = { rate: 0, failed: null, p50: null, p99: null };

/** With fewer requests, the legend shows a count instead of an error rate. */
const RATE_REQUESTS_MIN = 20;

/** @type {number | undefined} The time selected with the pointer or keyboard. */
let cursor;

/** @param {string} service */
export function chartsCard(service) {
  /** @type {Polled<Recording | null>} */
  const load = new Polled(1500, (last) => loadRecording(service, last));
  return (/** @type {RouteChange[]} */ changes, deployed = '') => {
    const recording = load.poll();
    const range = RANGES.find(({ id }) => id === parameter('range')) ?? RANGES[0];
    const choices = RANGES.map(({ id, name }) =>
      h(
        'button',
        { 'aria-pressed': String(id === range.id), onclick: () => setParameters({ range: id }) },
        name,
      ),
    );
    return card(
      'Metrics',
      h('div.choices', { role: 'group', 'aria-label': 'Time range' }, choices),
      loadingState('metrics', load),
      recording !== undefined &&
        ((recording && charts(service, recording, changes, deployed, range.ms)) || noRequests()),
    );
  };
}

function noRequests() {
  return empty(
    'No traffic in this time range',
    h(
      'p',
      {},
      'Each replica keeps up to an hour of metrics in memory, which resets on restart. DNS callers do not report traffic.',
    ),
  );
}

/** @type {(service: string, recording: Recording, changes: RouteChange[], deployed: string, rangeMs: number) => Child} */
function charts(service, recording, changes, deployed, rangeMs) {
  const { since, until, periods } = recording;
  const all = changes.map((change) => ({ time: Date.parse(change.at ?? ''), change })).reverse();
  const to = now() - until > DELAY_MS ? now() : Math.max(until, all.at(-1)?.time ?? 0);
  const from =
    to - (rangeMs || Math.min(HOUR_MS, Math.max(RANGE_MIN_MS, to - (periods[0]?.end ?? to))));
  const { samples, windowMs } = samplesOf(recording, from, to);
  const groups = [...new Set(samples.flatMap((sample) => [...sample.groups.keys()]))].sort();
  if (groups.length === 0) return null;
  // A rollout's state changes don't move traffic, and would crowd out the changes that do.
  const marks = all.filter(({ time, change }) => time >= from && change.kind !== 'rollout');
  /** @type {Scene} */
  const scene = {
    service,
    from,
    to,
    samples,
    shown: nearest(samples, cursor ?? to),
    groups,
    marks,
  };
  const overlay = [
    since > from && band(scene, from, samples[0].time, 'No data'),
    to - until > DELAY_MS && band(scene, until, to, 'No data'),
    partialSpans(samples).map(([start, end]) => band(scene, start, end, 'Incomplete')),
    marks.map(({ time }) => h('span.mark', { style: { left: place(scene, time) } })),
    cursor !== undefined && h('span.cursor', { style: { left: place(scene, scene.shown.time) } }),
  ];
  return [
    h(
      'div.charts',
      cursorControl(scene),
      errorRateChart(scene, windowMs, [overlay, markLabels(scene, deployed)]),
      requestsChart(scene, overlay),
      latencyChart(scene, overlay),
      timeAxis(scene),
    ),
    h('p.caption', {}, caption(scene, windowMs)),
  ];
}

/** @type {(samples: Sample[], time: number) => Sample} */
function nearest(samples, time) {
  return samples.reduce((best, sample) =>
    Math.abs(sample.time - time) < Math.abs(best.time - time) ? sample : best,
  );
}

/** @type {(scene: Scene, time: number) => number} */
const position = ({ from, to }, time) => Math.min(1, Math.max(0, (time - from) / (to - from)));

/** @type {(scene: Scene, time: number) => string} */
const place = (scene, time) => `${position(scene, time) * 100}%`;

/** @type {(scene: Scene, start: number, end: number) => Record<string, string>} */
const span = (scene, start, end) => ({
  left: place(scene, start),
  right: `calc(100% - ${place(scene, end)})`,
});

/** @type {(scene: Scene, start: number, end: number, text: string) => Child} */
function band(scene, start, end, text) {
  return (
    end > Math.max(start, scene.from) &&
    h('span.band', { style: span(scene, start, end) }, h('span', {}, text))
  );
}

/**
 * Returns the time ranges in which a replica's data is missing.
 * @param {Sample[]} samples
 */
function partialSpans(samples) {
  /** @type {[number, number][]} */
  const spans = [];
  samples.forEach(({ time, isPartial }, index) => {
    const before = samples[index - 1];
    if (isPartial && before?.isPartial) spans[spans.length - 1][1] = time;
    else if (isPartial) spans.push([before?.time ?? time, time]);
  });
  return spans;
}

/**
 * Renders change labels. Changes in quick succession share one, so that none hides another.
 * @type {(scene: Scene, deployed: string) => Child}
 */
function markLabels(scene, deployed) {
  // The plot has no width until it's first drawn, and the charts redraw every few seconds.
  const plotWidth = document.querySelector('.plot')?.clientWidth || innerWidth;
  const widthOf = (/** @type {RouteChange[]} */ changes) =>
    ((labelText(changes, deployed).length + 1) * CHARACTER_WIDTH) / plotWidth;

  // Work backward from the right edge, moving a label left if it wouldn't fit after its first mark.
  /** @type {{left: number, right: number, changes: RouteChange[]}[]} */
  const labels = [];
  for (const { time, change } of scene.marks.toReversed()) {
    const at = position(scene, time);
    const right = labels[0]?.left ?? 1 + Y_AXIS_WIDTH / plotWidth;
    if (labels.length === 0 || at + widthOf([change]) <= right)
      labels.unshift({ left: at, right, changes: [] });

    const [current] = labels;
    current.changes.unshift(change);
    current.left = Math.max(0, Math.min(at, current.right - widthOf(current.changes)));
  }

  return labels.map(({ left, right, changes }) =>
    h(
      'span.mark-label',
      {
        style: { left: `${left * 100}%`, width: `${(right - left) * 100}%` },
        title: changes.map(changeText).join('\n'),
      },
      labelText(changes, deployed),
    ),
  );
}

/**
 * Returns a label such as "v42 100% → 90% → Rollback". It follows the `deployed` release's share,
 * so that a step back doesn't read as a deploy of the old release.
 * @type {(changes: RouteChange[], deployed: string) => string}
 */
function labelText(changes, deployed) {
  let named = '';
  const parts = changes.map(({ kind, before, after }) => {
    if (!before || !after || kind === 'rollback') return label(kind);
    const gain = (/** @type {string} */ name) =>
      (after.weights[name] ?? 0) - (before.weights[name] ?? 0);
    const group = gain(deployed)
      ? deployed
      : Object.keys(after.weights).find((name) => gain(name) > 0);
    if (!group) return label(kind);

    const prefix = group === named ? '' : `${group} `;
    named = group;
    return prefix + share(after.weights[group] ?? 0);
  });
  if (parts.length > LABEL_CHANGES_MAX) parts.splice(2, parts.length - 4, '…');
  return parts.join(' → ');
}

/** @type {(sample: Sample, group: string) => Values} */
const valuesOf = (sample, group) => sample.groups.get(group) ?? NO_REQUESTS;

/** @type {(scene: Scene, field: keyof Values, style?: string) => Curve[]} */
function lines({ service, groups, samples }, field, style = '') {
  return groups.map((group) => ({
    key: `${group} ${field}`,
    style: `${color(service, group)} ${style}`,
    values: samples.map((sample) => valuesOf(sample, group)[field]),
  }));
}

/** @type {(scene: Scene, overlay: Child) => Child} */
function requestsChart(scene, overlay) {
  let sums = scene.samples.map(() => 0);
  const stacked = lines(scene, 'rate').map((curve) => {
    const [base, rates] = [sums, curve.values];
    sums = base.map((low, index) => low + (rates[index] ?? 0));
    // Omit an idle group's line, which would cover the one below it.
    const values = sums.map((sum, index) =>
      rates[index - 1] || rates[index] || rates[index + 1] ? sum : null,
    );
    return { ...curve, base, values };
  });
  const drawing = plot(positions(scene), stacked, { least: 1, format: perSecond }, overlay);
  return chart(scene, 'Requests', 'stacked', ({ rate }) => perSecond(rate), drawing);
}

/** @type {(scene: Scene, windowMs: number, overlay: Child) => Child} */
function errorRateChart(scene, windowMs, overlay) {
  const drawing = plot(
    positions(scene),
    lines(scene, 'failed'),
    { least: 0.01, most: 1, format: percent },
    overlay,
  );
  const note = `${duration(windowMs)} average`;
  const readout = (/** @type {Values} */ { failed, rate }) => {
    const requests = Math.ceil((rate * windowMs) / 1000);
    // "0%" of a few requests would make a failing release look healthy.
    if (failed === null || requests >= RATE_REQUESTS_MIN) return percent(failed);
    return `${Math.round(failed * requests)} of ${requests}`;
  };
  return chart(scene, 'Error rate', note, readout, drawing);
}

/** @type {(scene: Scene, overlay: Child) => Child} */
function latencyChart(scene, overlay) {
  const curves = [...lines(scene, 'p99', 'dashed'), ...lines(scene, 'p50')];
  const drawing = plot(positions(scene), curves, { least: 1, format: latency }, overlay);
  return chart(
    scene,
    'Latency',
    'p50 solid, p99 dashed',
    ({ p50, p99 }) => `${latency(p50)} / ${latency(p99)}`,
    drawing,
  );
}

/** @param {Scene} scene */
const positions = (scene) => scene.samples.map((sample) => position(scene, sample.time));

/** @type {(scene: Scene, title: string, note: string, readout: (values: Values) => string, drawing: Child) => Child} */
function chart({ service, groups, shown }, title, note, readout, drawing) {
  const legend = groups.map((group) =>
    h(
      'span',
      { key: group },
      groupName(service, group),
      ' ',
      h('b', {}, readout(valuesOf(shown, group))),
    ),
  );
  return h(
    'div.chart',
    {},
    h('div.chart-head', {}, h('span.chart-title', {}, h('b', {}, title), ' ', note), legend),
    drawing,
  );
}

/** @param {Scene} scene */
function timeAxis(scene) {
  const seconds =
    TICK_SECONDS.find((length) => (scene.to - scene.from) / (length * 1000) <= TICKS_MAX) ?? 900;
  const step = seconds * 1000;
  const ticks = [];
  for (let time = Math.ceil(scene.from / step) * step; time <= scene.to; time += step) {
    const attributes = {
      key: time,
      class: (time / step) % 2 && 'minor',
      style: { left: place(scene, time) },
    };
    ticks.push(h('span', attributes, timeOfDay(time).slice(0, seconds < 60 ? 8 : 5)));
  }
  return h('div.time-axis', {}, ticks);
}

/** @type {(scene: Scene, windowMs: number) => string} */
function caption({ shown, samples, marks }, windowMs) {
  const near = marks.filter(({ time }) => cursor !== undefined && nearest(samples, time) === shown);
  return [
    `Values at ${timeOfDay(shown.time)}, averaged over ${duration(windowMs)}`,
    shown.isPartial && 'Data from a replica is missing',
    ...near.map(({ change }) => changeText(change)),
  ]
    .filter(Boolean)
    .join(' · ');
}

/**
 * Returns the attributes for pointer and keyboard control of the cursor.
 * @param {Scene} scene
 */
function cursorControl({ from, to, samples, shown, groups }) {
  const move = (/** @type {number | undefined} */ time) => {
    cursor = time;
    redraw();
  };
  const spoken = groups.map((group) => {
    const { rate, failed, p50 } = valuesOf(shown, group);
    return `${group || 'no instance'}: ${perSecond(rate)}, ${percent(failed)} errors, p50 ${latency(p50)}`;
  });
  const point = (
    /** @type {PointerEvent & {currentTarget: Element}} */ { currentTarget, clientX },
  ) => {
    const box = (currentTarget.querySelector('.plot') ?? currentTarget).getBoundingClientRect();
    move(from + ((clientX - box.left) / box.width) * (to - from));
  };
  return {
    role: 'slider',
    tabindex: 0,
    'aria-label': 'Chart time cursor',
    'aria-valuemin': 0,
    'aria-valuemax': samples.length - 1,
    'aria-valuenow': samples.indexOf(shown),
    'aria-valuetext': [timeOfDay(shown.time), ...spoken].join('. '),
    onpointermove: point,
    onpointerdown: point,
    onpointerleave: (/** @type {PointerEvent} */ event) =>
      event.pointerType === 'mouse' && move(undefined),
    onblur: () => move(undefined),
    onkeydown: (/** @type {KeyboardEvent} */ event) => {
      const [index, last] = [samples.indexOf(nearest(samples, cursor ?? to)), samples.length - 1];
      const target = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: last }[event.key];
      if (target === undefined) return;
      event.preventDefault();
      move(samples[Math.min(last, Math.max(0, target))].time);
    },
  };
}
