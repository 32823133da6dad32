// The rollout card: progress, canary analysis results and controls.

/** @import { Child } from '../dom.js' */
/** @import { DescribeResponse, Metric, SignalResult, Rollout } from 'trimtab-api' */
import { adviceList, conditionBadge, summary } from '../deploy.js';
import { prose, warnings } from '../dialog.js';
import { h } from '../dom.js';
import { author, bytes, count, label, latency, NO_VALUE, percent, share } from '../format.js';
import { groupName, weightBar } from '../groups.js';
import { ago, badge, card } from '../parts.js';
import { canaryNames, isBake, isLive, steps } from '../rollout.js';

/** @type {Record<string, import('../parts.js').Tone>} */
const TONES = { pass: 'good', inconclusive: 'warn', fail: 'bad' };

/** @type {Record<string, (value: number) => string>} */
const UNITS = { bytes, count, ratio: percent, milliseconds: latency };

/** @type {(rollout: Rollout, service: DescribeResponse) => Child} */
export function rolloutCard(rollout, { service, route }) {
  const { status } = rollout;
  if (!status) return null;
  const by = author(rollout);
  return card(
    isBake(rollout) ? 'Bake' : 'Rollout',
    conditionBadge(status),
    h(
      'div.card-body',
      {},
      h('div.rollout-state', {}, summary(canaryNames(rollout), status)),
      (isLive(rollout) && steps(rollout)) || weightBar(service, route),
      adviceList(status, isLive(rollout) ? rollout : undefined),
      status.reasons.length > 0 && h('p', {}, prose(status.reasons.join('. '))),
      warnings(rollout.warnings),
      h(
        'p.muted',
        {},
        'Started ',
        ago(rollout.started_at),
        by && ` by ${by}`,
        rollout.reason && `: ${rollout.reason}`,
      ),
      signalDetails(rollout),
    ),
  );
}

/** @param {Rollout} rollout */
function signalDetails({ targets: [{ service, canary, controls, analysis }], message }) {
  if (!analysis) return null;
  const releases = [groupName(service, canary), controls.map((name) => groupName(service, name))];
  return h(
    'details.signals',
    {},
    h('summary', {}, 'Signal details'),
    h(
      'p.muted',
      {},
      `Measured while ${canary} had ${share(analysis.basis_points)} of traffic, over the whole step or its last few minutes.`,
    ),
    // Service-wide metrics aren't tied to a release, so they get a separate table.
    signalTable(
      'Service and baseline',
      ['All traffic', 'Baseline'],
      analysis.signals.filter(({ name }) => name === 'service'),
      message,
    ),
    signalTable(
      'Canary and control',
      releases,
      analysis.signals.filter(({ name }) => name !== 'service'),
      message,
    ),
  );
}

/** @type {(name: string, headings: Child[], signals: SignalResult[], shown: string) => Child} */
function signalTable(name, headings, signals, shown) {
  return (
    signals.length > 0 &&
    h(
      'table.comparison',
      { key: name, 'aria-label': name },
      h(
        'thead',
        {},
        h(
          'tr',
          {},
          ['Signal', ...headings, 'Threshold'].map((heading) => h('th', { scope: 'col' }, heading)),
        ),
      ),
      signals.map((signal) => signalRows(signal, shown)),
    )
  );
}

/** @type {(signal: SignalResult, shown: string) => Child} */
function signalRows({ name, verdict, message, metrics }, shown) {
  return h(
    'tbody',
    { key: name },
    h(
      'tr.check',
      {},
      h('th', { scope: 'rowgroup' }, label(name)),
      h('td', { colspan: '3' }, badge(TONES[verdict] ?? 'plain', label(verdict))),
    ),
    metrics.map(metricRow),
    !shown.includes(message) && h('tr', {}, h('td.reason', { colspan: '4' }, prose(message))),
  );
}

/** @param {Metric} metric */
function metricRow({ name, unit, canary, control, threshold, exceeds_threshold: isOver }) {
  const [own, ...others] = [canary, control, threshold].map((value) =>
    value === null
      ? NO_VALUE
      : (UNITS[unit]?.(value) ?? value.toFixed(value > 0 && value < 0.01 ? 6 : 3)),
  );
  return h(
    'tr',
    { key: name },
    h('th', { scope: 'row' }, name, isOver && h('span.over', {}, ' exceeds threshold')),
    h('td', { class: isOver && 'over' }, own),
    others.map((value) => h('td', {}, value)),
  );
}
