// The rollout of a service: its steps, the calls of the canary beside those of the control, and its buttons.

/** @import { Child } from '../dom.js' */
/** @import { CanaryAnalysis, JudgedCalls, Rollout } from 'trimtab-api' */
import { steering } from '../actions.js';
import { actionButton } from '../dialog.js';
import { h } from '../dom.js';
import { NOTHING, author, count, duration, latency, percent, ratio, sentence } from '../format.js';
import { groupName } from '../groups.js';
import { ago, card, notice, warnings } from '../parts.js';
import { isLive, rolloutBadge, rolloutState, steps } from '../rollout.js';

/** @param {Rollout} rollout */
export function rolloutCard(rollout) {
  const [{ can_roll_back, controls }] = rollout.targets;
  const by = author(rollout);
  return card('Rollout', rolloutBadge(rollout), h('div.card-body', {},
    h('div', {},
      h('p.rollout-state', {}, rolloutState(rollout)),
      h('p.muted', {},
        'Started ', ago(rollout.started_at), by && ` by ${by}`, rollout.reason && `: ${rollout.reason}`)),
    steps(rollout),
    // The buttons are above the texts that come and go, so that they stay in their place.
    h('div.actions', {}, buttons(rollout)),
    comparison(rollout),
    isLive(rollout) && rollout.step !== null && evidence(rollout),
    rollout.message && h('p', {}, sentence(rollout.message)),
    isLive(rollout) && !can_roll_back &&
      notice('warn', `${controls.join(' + ')} cannot take all calls back: too few instances are ready.`),
    rollout.teardown_in_ms !== null && h('p', {}, `The control is torn down in ${duration(rollout.teardown_in_ms)}.`),
    warnings(rollout.warnings)));
}

/** @param {Rollout} rollout */
function buttons(rollout) {
  const { pause, resume, promote, abort } = steering(rollout);
  /** @type {Record<string, (typeof pause)[]>} */
  const byState = {
    starting: [abort],
    progressing: [pause, promote, abort],
    held: [pause, promote, abort],
    paused: [resume, promote, abort],
    done: rollout.targets[0].can_roll_back ? [abort] : [],
  };
  return byState[rollout.state]?.map((action) => actionButton(action, action === abort ? 'caution' : ''));
}

/** @param {Rollout} rollout */
function evidence({ evidence_percent: against, targets, plan }) {
  // 0% would look like a good result.
  if (against === 0 && !targets[0].analysis?.canary?.calls) {
    return h('p.muted', {}, 'No evidence yet: no call to the canary was judged in this step.');
  }
  return h('div.evidence', {},
    h('p', {}, h('span', {}, `Evidence against ${targets[0].canary}`), h('strong', {}, `${against}%`)),
    h('span.meter', { style: { '--filled': `${against}%` } }),
    h('p.muted', {}, `At 100% it is ${plan?.report_only ? 'held, because of --report-only' : 'rolled back'}.`));
}

/** @param {Rollout} rollout */
function comparison({ targets: [{ service, canary, controls, analysis }], plan }) {
  if (!analysis?.canary || !analysis.control) return null;
  const headings = ['This step', groupName(service, canary), controls.map((name) => groupName(service, name)), 'Limit'];
  const rows = comparedRows(analysis, analysis.canary, analysis.control, !plan?.ignore_client_errors);
  return h('table.comparison', { 'aria-label': 'Canary and control' },
    h('thead', {}, h('tr', {}, headings.map((heading) => h('th', { scope: 'col' }, heading)))),
    h('tbody', {}, rows));
}

/** @type {(analysis: CanaryAnalysis, canary: JudgedCalls, control: JudgedCalls, judgesClients: boolean) => Child} */
function comparedRows(analysis, canary, control, judgesClients) {
  /** @type {(name: string, field: 'errors' | 'client_errors', tolerated: number | null) => Child} */
  const failures = (name, field, tolerated) => row(name, tolerated !== null && canary[field] > Math.round(tolerated), [
    percent(ratio(canary[field], canary.calls)),
    percent(ratio(control[field], control.calls)),
    tolerated === null ? NOTHING : percent(ratio(tolerated, canary.calls)),
  ]);
  /** @type {(name: string, kind: 'p50' | 'p95' | 'mean') => Child} */
  const latencies = (name, kind) => {
    const [own, limit] = [canary[`latency_${kind}_ms`], analysis[`latency_${kind}_limit_ms`]];
    const isOver = own !== null && limit !== null && own > limit;
    return row(name, isOver, [own, control[`latency_${kind}_ms`], limit].map(latency));
  };
  return [
    row('Calls', false, [count(canary.calls), count(control.calls), '']),
    failures('Failed', 'errors', analysis.tolerated_errors),
    canary.client_errors + control.client_errors > 0 &&
      failures('Client errors', 'client_errors', judgesClients ? analysis.tolerated_client_errors : null),
    canary.latency_mean_ms === null
      ? [latencies('p50', 'p50'), latencies('p95', 'p95')]
      : latencies('Mean, estimated', 'mean'),
  ];
}

/** @type {(name: string, isOverLimit: boolean, values: string[]) => Child} */
function row(name, isOverLimit, [canary, ...others]) {
  return h('tr', { key: name },
    h('th', { scope: 'row' }, name, isOverLimit && h('span.over', {}, ' over limit')),
    h('td', { class: isOverLimit && 'over' }, canary),
    others.map((value) => h('td', {}, value)));
}
