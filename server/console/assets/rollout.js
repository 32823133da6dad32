// A rollout's headline and steps, shared by the overview, service page and dialog.

/** @import { Rollout } from 'trimtab-api' */
import { h } from './dom.js';
import { share, TOTAL_WEIGHT } from './format.js';
import { color } from './groups.js';

/** @param {Rollout} rollout */
export const isLive = ({ state }) => ['starting', 'progressing', 'paused', 'held'].includes(state);

/**
 * A bake starts at the release's current share and never goes above it.
 * @param {Rollout} rollout
 */
export const isBake = ({ plan }) => Boolean(plan?.is_bake);

/** @param {Rollout} rollout */
export const hasProblem = ({ status }) => Boolean(status?.problem);

/** @param {Rollout} rollout */
export const canaryNames = ({ targets }) =>
  [...new Set(targets.map((target) => target.canary))].join(', ');

/** @param {Rollout} rollout */
const shares = (rollout) => [
  ...(rollout.plan?.steps_basis_points ?? []),
  ...(isBake(rollout) ? [] : [TOTAL_WEIGHT]),
];

/**
 * Summarizes progress, for example "v42 at 25%, next 50% in 18 s".
 * @param {Rollout} rollout
 */
export const rolloutState = (rollout) => `${canaryNames(rollout)} ${rollout.status?.progress}`;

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
