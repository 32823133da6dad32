// Shows the state and the steps of a rollout. The overview, the page of a service and the dialog use them.

/** @import { Rollout } from 'trimtab-api' */
/** @import { Tone } from './parts.js' */
import { h } from './dom.js';
import { WHOLE, duration, label, share } from './format.js';
import { colour } from './groups.js';
import { badge } from './parts.js';

/** @type {Record<string, Tone>} */
const TONES = { starting: 'info', progressing: 'info', paused: 'warn', held: 'bad', completed: 'good', rolled_back: 'bad',
  passed: 'good', not_analyzed: 'warn' };

/** @param {Rollout} rollout */
export const isLive = ({ state }) => ['starting', 'progressing', 'paused', 'held'].includes(state);

/**
 * A bake starts at the release's current share and never goes above it.
 * @param {Rollout} rollout
 */
export const isBake = ({ plan }) => Boolean(plan?.is_bake);

/** @param {Rollout} rollout */
const signalsOf = ({ targets }) => targets.flatMap((target) => target.analysis?.signals ?? []);

/** @param {Rollout} rollout */
export const hasWorseSignal = (rollout) => signalsOf(rollout).some(({ verdict }) => verdict === 'fail');

/**
 * Whether the canary is worse than its control. The signal `service` is about both releases together.
 * @param {Rollout} rollout
 */
export function isFailing(rollout) {
  return isLive(rollout) && rollout.cause === 'analysis' && signalsOf(rollout).some(({ name, verdict, metrics }) =>
    name !== 'service' && ['fail', 'inconclusive'].includes(verdict) && metrics.some(({ unit, exceeds_threshold }) => unit === 'ratio' && exceeds_threshold));
}

/**
 * @param {Rollout} rollout
 * @param {boolean} [isServiceFaulty] A release that has shipped is not green while its service fails.
 */
export function rolloutBadge(rollout, isServiceFaulty = false) {
  const { state } = rollout;
  if (state === 'completed' && isServiceFaulty) return badge('warn', 'Completed, and has alarms');
  if (state === 'held' && rollout.cause === 'service_worse') return badge('warn', 'Held');
  if (state === 'progressing' && isFailing(rollout)) return badge('bad', 'Canary fails');
  if (state === 'progressing' && rollout.stepped_back_from_basis_points !== null) return badge('warn', 'Stepped back');
  if (state === 'progressing' && isBake(rollout)) return badge('info', 'Baking');
  return badge(TONES[state] ?? 'plain', state === 'completed' ? 'Completed' : label(state));
}

/** @param {Rollout} rollout */
const shares = (rollout) => [...(rollout.plan?.steps_basis_points ?? []), ...(isBake(rollout) ? [] : [WHOLE])];

/**
 * Such as "v42 at 25%, next 50% in 18 s".
 * @param {Rollout} rollout
 */
export function rolloutState(rollout) {
  const { state, step, targets } = rollout;
  const canaries = [...new Set(targets.map((target) => target.canary))].join(', ');
  if (state === 'completed') return `${canaries} has all calls`;
  if (state === 'starting') return `${canaries} waits for its first step`;
  const at = step === null ? 'before its first step' : `at ${share(shares(rollout)[step] ?? WHOLE)}`;
  if (state !== 'progressing') return `${canaries} ${label(state).toLowerCase()} ${at}`;
  const from = rollout.stepped_back_from_basis_points;
  if (from !== null) return `${canaries} ${at}, after a step back from ${share(from)}`;
  if (rollout.message) return `${canaries} waits ${at}`;
  const left = (rollout.step_time_ms ?? 0) - (rollout.step_elapsed_ms ?? 0);
  if (isBake(rollout)) return `${canaries} bakes ${at}${left > 0 ? ` for ${duration(left)} more` : ''}`;
  const next = share(shares(rollout)[(step ?? -1) + 1] ?? WHOLE);
  return `${canaries} ${at}, next ${next}${left > 0 ? ` in ${duration(left)}` : ''}`;
}

/**
 * One bar for each step. That of the current step fills with its time.
 * @param {Rollout} rollout
 */
export function steps(rollout) {
  const all = shares(rollout);
  const current = rollout.state === 'completed' ? all.length : (rollout.step ?? -1);
  const elapsed = Math.min(1, (rollout.step_elapsed_ms ?? 0) / (rollout.step_time_ms || 1));
  const [{ service, canary }] = rollout.targets;
  const hasStopped = !isLive(rollout) && !['completed', 'passed'].includes(rollout.state);
  return h('ol.steps', { 'aria-label': 'Steps', class: hasStopped ? 'colour-none' : colour(service, canary) },
    all.map((basisPoints, index) => {
      const filled = index === current ? elapsed : Number(index < current);
      return h('li', { 'aria-current': index === current && 'step', style: { '--filled': `${filled * 100}%` } },
        share(basisPoints));
    }));
}
