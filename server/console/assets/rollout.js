// Rollout status and progress, shared by the overview, service page and dialog.

/** @import { Rollout } from 'trimtab-api' */
/** @import { Tone } from './parts.js' */
import { h } from './dom.js';
import { duration, label, share, TOTAL_WEIGHT } from './format.js';
import { color } from './groups.js';
import { badge } from './parts.js';

/** @type {Record<string, Tone>} */
const TONES = {
  starting: 'info',
  progressing: 'info',
  paused: 'warn',
  held: 'bad',
  completed: 'good',
  rolled_back: 'bad',
  passed: 'good',
  not_analyzed: 'warn',
};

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
export const hasFailedSignal = (rollout) =>
  signalsOf(rollout).some(({ verdict }) => verdict === 'fail');

/**
 * Whether the canary is worse than its control. Ignores the `service` signal, which covers both.
 * @param {Rollout} rollout
 */
export function isFailing(rollout) {
  return (
    isLive(rollout) &&
    rollout.cause === 'analysis' &&
    signalsOf(rollout).some(
      ({ name, verdict, metrics }) =>
        name !== 'service' &&
        ['fail', 'inconclusive'].includes(verdict) &&
        metrics.some(({ unit, exceeds_threshold }) => unit === 'ratio' && exceeds_threshold),
    )
  );
}

/**
 * @param {Rollout} rollout
 * @param {boolean} [isServiceUnhealthy] Shows a completed rollout as a warning instead of green.
 */
export function rolloutBadge(rollout, isServiceUnhealthy = false) {
  const { state } = rollout;
  if (state === 'completed' && isServiceUnhealthy) return badge('warn', 'Completed with alarms');
  if (state === 'completed' && rollout.cause === 'no_data') return badge('warn', 'Not analyzed');
  if (state === 'held' && rollout.cause === 'service_worse') return badge('warn', 'Held');
  if (state === 'progressing' && isFailing(rollout)) return badge('bad', 'Canary failing');
  if (state === 'progressing' && rollout.stepped_back_from_basis_points !== null)
    return badge('warn', 'Stepped back');
  if (state === 'progressing' && isBake(rollout)) return badge('info', 'Baking');
  return badge(TONES[state] ?? 'plain', label(state));
}

/** @param {Rollout} rollout */
const shares = (rollout) => [
  ...(rollout.plan?.steps_basis_points ?? []),
  ...(isBake(rollout) ? [] : [TOTAL_WEIGHT]),
];

/**
 * Summarizes progress, for example "v42 at 25%, next 50% in 18 s".
 * @param {Rollout} rollout
 */
export function rolloutState(rollout) {
  const { state, step, targets } = rollout;
  const canaries = [...new Set(targets.map((target) => target.canary))].join(', ');
  if (state === 'completed') return `${canaries} receives 100% of traffic`;
  if (state === 'starting') return `${canaries} waiting to start`;
  const at =
    step === null ? 'before its first step' : `at ${share(shares(rollout)[step] ?? TOTAL_WEIGHT)}`;
  if (state !== 'progressing') return `${canaries} ${label(state).toLowerCase()} ${at}`;
  const from = rollout.stepped_back_from_basis_points;
  if (from !== null) return `${canaries} ${at}, stepped back from ${share(from)}`;
  if (rollout.message) return `${canaries} waiting ${at}`;
  const left = (rollout.step_time_ms ?? 0) - (rollout.step_elapsed_ms ?? 0);
  if (isBake(rollout))
    return `${canaries} baking ${at}${left > 0 ? `, ${duration(left)} remaining` : ''}`;
  const next = share(shares(rollout)[(step ?? -1) + 1] ?? TOTAL_WEIGHT);
  return `${canaries} ${at}, next ${next}${left > 0 ? ` in ${duration(left)}` : ''}`;
}

/**
 * Renders one bar per step, filling the current one as time elapses.
 * @param {Rollout} rollout
 */
export function steps(rollout) {
  const all = shares(rollout);
  const current = rollout.state === 'completed' ? all.length : (rollout.step ?? -1);
  const elapsed = Math.min(1, (rollout.step_elapsed_ms ?? 0) / (rollout.step_time_ms || 1));
  const [{ service, canary }] = rollout.targets;
  const hasStopped = !isLive(rollout) && !['completed', 'passed'].includes(rollout.state);
  return h(
    'ol.steps',
    { 'aria-label': 'Steps', class: hasStopped ? 'color-none' : color(service, canary) },
    all.map((basisPoints, index) => {
      const filled = index === current ? elapsed : Number(index < current);
      return h(
        'li',
        { 'aria-current': index === current && 'step', style: { '--filled': `${filled * 100}%` } },
        share(basisPoints),
      );
    }),
  );
}
