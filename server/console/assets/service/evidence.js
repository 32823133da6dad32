// The rollout card: progress, canary analysis results and controls.

/** @import { Child } from '../dom.js' */
/** @import { DescribeResponse, Metric, SignalResult, Rollout } from 'trimtab-api' */
import { rolloutActions } from '../actions.js';
import { actionButton, prose, warnings } from '../dialog.js';
import { h } from '../dom.js';
import {
  author,
  bytes,
  count,
  duration,
  label,
  latency,
  NO_VALUE,
  percent,
  share,
} from '../format.js';
import { groupName, weightBar } from '../groups.js';
import { ago, badge, card, notice } from '../parts.js';
import { isBake, isLive, outlook, rolloutBadge, rolloutState, steps } from '../rollout.js';

/** @type {Record<string, import('../parts.js').Tone>} */
const TONES = { pass: 'good', inconclusive: 'warn', fail: 'bad' };

/** @type {Record<string, (value: number) => string>} */
const UNITS = { bytes, count, ratio: percent, milliseconds: latency };

/** @type {(rollout: Rollout, status: DescribeResponse) => Child} */
export function rolloutCard(rollout, { service, route, alarms }) {
  const [{ analysis, can_roll_back, controls }] = rollout.targets;
  const next = outlook(rollout);
  const by = author(rollout);
  return card(
    isBake(rollout) ? 'Bake' : 'Rollout',
    rolloutBadge(rollout, alarms.length > 0),
    h(
      'div.card-body',
      {},
      h(
        'div.rollout-state',
        {},
        next && h('p', {}, h('strong', {}, next[0]), ` ${next[1]}.`),
        h('p', {}, next ? rolloutState(rollout) : h('strong', {}, rolloutState(rollout))),
      ),
      (isLive(rollout) && steps(rollout)) || weightBar(service, route),
      h('div.actions', {}, buttons(rollout)),
      rollout.message && h('p', {}, prose(rollout.message)),
      isLive(rollout) &&
        analysis?.control_problem &&
        notice('warn', `Rolling back may be unsafe: ${analysis.control_problem}.`),
      isLive(rollout) &&
        !can_roll_back &&
        notice(
          'warn',
          `Too few instances are ready in ${controls.join(' + ')} to handle a full rollback.`,
        ),
      rollout.can_step_back &&
        h(
          'p',
          {},
          'Until teardown, the rollout will step back if the whole service degrades within an hour.',
        ),
      rollout.teardown_in_ms !== null &&
        h('p', {}, `The control will be torn down in ${duration(rollout.teardown_in_ms)}.`),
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
function buttons(rollout) {
  const { pause, resume, promote, abort } = rolloutActions(rollout);
  /** @type {Record<string, (typeof pause)[]>} */
  const byState = {
    starting: [abort],
    progressing: [pause, promote, abort],
    held: [pause, promote, abort],
    paused: [resume, promote, abort],
    completed: rollout.targets[0].can_roll_back ? [abort] : [],
  };
  return byState[rollout.state]?.map((action) =>
    actionButton(action, action === abort ? 'caution' : ''),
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
