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

const STILL_DEGRADED = "Stepping back hasn't fixed the service";

/** Step time below which the analysis windows shrink in proportion. */
const ANALYSIS_INTERVAL_MS = 5000;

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
const serviceVerdicts = (rollout) =>
  signalsOf(rollout)
    .filter(({ name }) => name === 'service')
    .map(({ verdict }) => verdict);

/**
 * Whether the service is worse than its baseline. The cause alone doesn't tell, because it remains
 * while a rollout that stepped back is recovering.
 * @param {Rollout} rollout
 */
function isDegraded(rollout) {
  const verdicts = serviceVerdicts(rollout);
  const hasRecovered = verdicts.length > 0 && verdicts.every((verdict) => verdict === 'pass');
  return rollout.cause === 'service_worse' && (rollout.state === 'completed' || !hasRecovered);
}

/** @param {string[]} names */
const distinct = (names) => [...new Set(names)].join(', ');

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
 * @param {boolean} [isServiceUnhealthy] Shows a success as a warning instead of green.
 */
export function rolloutBadge(rollout, isServiceUnhealthy = false) {
  const { state } = rollout;
  if (state === 'completed' && isServiceUnhealthy) return badge('warn', 'Completed with alarms');
  if (state === 'passed' && isServiceUnhealthy) return badge('warn', 'Passed with alarms');
  if (state === 'completed' && rollout.cause === 'no_data') return badge('warn', 'Not analyzed');
  if (state === 'held' && rollout.cause === 'service_worse') return badge('warn', 'Held');
  if (state === 'progressing' && isFailing(rollout)) return badge('bad', 'Canary failing');
  if (state === 'progressing' && rollout.stepped_back_from_basis_points !== null)
    return badge('warn', 'Stepped back');
  if (state === 'progressing' && isDegraded(rollout)) return badge('bad', 'Service degraded');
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
  const canaries = distinct(targets.map((target) => target.canary));
  if (state === 'completed') return `${canaries} receives 100% of traffic`;
  if (state === 'starting') return `${canaries} waiting to start`;
  const at =
    step === null ? 'before its first step' : `at ${share(shares(rollout)[step] ?? TOTAL_WEIGHT)}`;
  const from = rollout.stepped_back_from_basis_points;
  if (state === 'rolled_back' && from !== null)
    return `${canaries} rolled back from ${share(from)}`;
  if (state !== 'progressing') return `${canaries} ${label(state).toLowerCase()} ${at}`;
  if (from !== null) return `${canaries} ${at}, stepped back from ${share(from)}`;
  if (rollout.message) return `${canaries} waiting ${at}`;
  const left = (rollout.step_time_ms ?? 0) - (rollout.step_elapsed_ms ?? 0);
  if (isBake(rollout))
    return `${canaries} baking ${at}${left > 0 ? `, ${duration(left)} remaining` : ''}`;
  const next = share(shares(rollout)[(step ?? -1) + 1] ?? TOTAL_WEIGHT);
  return `${canaries} ${at}, next ${next}${left > 0 ? ` in ${duration(left)}` : ''}`;
}

/**
 * Says what happens next to a rollout that has stopped or found a problem, as an outcome and its
 * condition. Returns `null` if `rolloutState` says it all.
 * @param {Rollout} rollout
 * @returns {[string, string] | null}
 */
export function outlook(rollout) {
  const { state, cause, step, targets, plan } = rollout;
  const canary = distinct(targets.map((target) => target.canary));
  const control = distinct(targets.flatMap((target) => target.controls));

  const isControlWorse = targets.some((target) => target.analysis?.control_problem);

  const hasSteppedBack = rollout.stepped_back_from_basis_points !== null;
  const hasFailedSignal = signalsOf(rollout).some(({ verdict }) => verdict === 'fail');
  const isStillDegraded = step === 0 && hasSteppedBack && serviceVerdicts(rollout).includes('fail');

  if (state === 'held') {
    if (isControlWorse)
      return ['Waiting for you to decide', `but ${control} is doing worse than ${canary}`];
    if (isStillDegraded) return [STILL_DEGRADED, 'so rolling back may not fix it either'];
    if (hasFailedSignal || isFailing(rollout) || cause !== 'analysis')
      return ['Waiting for you to roll back or promote', 'unless the problem clears'];
    return [`Can't tell whether ${canary} is healthy`, 'so promote it or roll it back yourself'];
  }
  if (state === 'paused') {
    const until = cause === 'check' ? "the deploy job's check passes" : 'you resume or promote it';
    return plan?.report_only || isControlWorse
      ? ['Paused', `until ${until}`]
      : ['Paused', `until ${until}, but ${canary} can still be rolled back if it fails`];
  }
  if (state !== 'progressing' && !rollout.can_step_back) return null;

  if (hasSteppedBack && cause === 'service_worse' && !isDegraded(rollout))
    return [`${canary} regains traffic`, 'if the service stays healthy and this step passes'];

  if (!hasSteppedBack && !hasFailedSignal && !isDegraded(rollout) && !isFailing(rollout))
    return null;

  if (plan?.report_only) return ['No automatic rollback', 'because --report-only is set'];
  if (isControlWorse)
    return ['No automatic rollback', `while ${control} is doing worse than ${canary}`];

  // The API doesn't list everything that can block a move, so none is promised unconditionally.
  if (isStillDegraded)
    return [STILL_DEGRADED, `but ${canary} may still be rolled back if it's at fault`];
  if (step === 0)
    return [`${canary} may be rolled back`, `if it's at fault and ${control} can take over`];
  const isPossible = `${control} can take it`;
  if (!isDegraded(rollout))
    return [`Traffic may move back to ${control}`, `if ${canary} proves worse and ${isPossible}`];

  // A failed verdict means that the time is up, and the rollout is waiting for something else.
  const when = serviceVerdicts(rollout).includes('inconclusive')
    ? ` within about ${duration(stepBackDelay(rollout))}`
    : '';
  return [
    `${hasSteppedBack ? 'More traffic moves' : 'Traffic starts moving'} back to ${control}${when}`,
    `if this continues and ${isPossible}`,
  ];
}

/**
 * Returns how long a service can stay degraded before the rollout steps back. See "Stepping back"
 * in docs/reference/rollouts.md.
 * @param {Rollout} rollout
 */
function stepBackDelay({ plan, stepped_back_from_basis_points: from }) {
  const scale = Math.min(1, (plan?.step_time_ms ?? Infinity) / ANALYSIS_INTERVAL_MS);
  return (from === null ? 60_000 : 120_000) * scale;
}

/**
 * Renders one bar per step, filling the current one as time elapses. A bake has none, since its
 * plan only lists the shares that it could step back to.
 * @param {Rollout} rollout
 */
export function steps(rollout) {
  if (isBake(rollout)) return null;
  const all = shares(rollout);
  const current = rollout.state === 'completed' ? all.length : (rollout.step ?? -1);
  const elapsed = Math.min(1, (rollout.step_elapsed_ms ?? 0) / (rollout.step_time_ms || 1));
  const [{ service, canary }] = rollout.targets;
  const hasStopped = !isLive(rollout) && rollout.state !== 'completed';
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
