// The changes that the console can make. Each has its request, its command line, and its texts.

/** @import { Action as Advised } from 'trimtab-api' */
import { WHOLE, share } from './format.js';

/**
 * @typedef {object} Action
 * @property {string} service
 * @property {string} label The text of its buttons.
 * @property {string} title
 * @property {string} effect What it does.
 * @property {string} path Below the path of the service.
 * @property {object} body
 * @property {string[]} words The same change as arguments of `trimtab`.
 * @property {boolean} [isUrgent] It takes calls away from a release or an instance.
 * @property {'revision' | 'dry_run'} [guard] How to ensure that the result is that of the preview: by the expected
 *   revision, or by a second dry run if the request has no such field. Unset: the result does not depend on the route.
 * @property {{basisPoints: number, change: (basisPoints: number) => Action}} [share] The user can choose a share.
 */

/** @type {(service: string, group: string) => Action} */
export const rollBack = (service, group) => ({
  service,
  label: `Roll back ${group}`,
  title: `Roll back ${group} of ${service}`,
  effect: `${group} gets no more calls. Its instances keep running.`,
  path: 'rollback',
  body: { group },
  words: ['rollback', service, group],
  isUrgent: true,
  guard: 'revision',
});

/** @type {(service: string, group: string) => Action} */
export const switchTo = (service, group) => ({
  service,
  label: `Switch to ${group}`,
  title: `Switch ${service} to ${group}`,
  effect: `${group} gets all calls.`,
  path: 'switch',
  body: { group },
  words: ['switch', service, group],
  guard: 'revision',
});

/**
 * A canary only raises a share, so lowering one takes a shift that names every weight.
 * @type {(service: string, group: string, basisPoints: number, current: Record<string, number>) => Pick<Action, 'path' | 'body' | 'words'>}
 */
function shareRequest(service, group, basisPoints, current) {
  if (basisPoints >= (current[group] ?? 0)) {
    const words = ['canary', service, group, '--share', share(basisPoints)];
    return { path: 'canary', body: { group, basis_points: basisPoints }, words };
  }

  // Each group takes its part of what's left, so rounding can't change the total.
  const weights = { [group]: basisPoints };
  let leftBefore = WHOLE - current[group];
  let left = WHOLE - basisPoints;
  for (const [name, weight] of Object.entries(current).filter(([other]) => other !== group)) {
    weights[name] = Math.round((left * weight) / leftBefore);
    left -= weights[name];
    leftBefore -= weight;
  }

  const shares = Object.entries(weights).map(([name, weight]) => `${name}=${share(weight)}`);
  return { path: 'shift', body: { weights }, words: ['shift', service, ...shares] };
}

/** @type {(service: string, group: string, basisPoints: number, current: Record<string, number>) => Action} */
export const setShare = (service, group, basisPoints, current) => ({
  service,
  label: 'Set share',
  title: `Set the share of ${group} in ${service}`,
  effect: 'The other groups keep their proportions in the rest. Nothing is rolled back automatically.',
  ...shareRequest(service, group, basisPoints, current),
  guard: 'revision',
  share: { basisPoints, change: (chosen) => setShare(service, group, chosen, current) },
});

/** @type {(service: string, id: string) => Action} */
export const drain = (service, id) => ({
  service,
  label: 'Drain',
  title: `Drain ${id} of ${service}`,
  effect: `${id} completes its calls and gets no new ones, until you undrain it.`,
  path: `instances/${encodeURIComponent(id)}/drain`,
  body: {},
  words: ['instance', 'drain', service, id],
  isUrgent: true,
});

/** @type {(service: string, id: string) => Action} */
export const undrain = (service, id) => ({
  service,
  label: 'Undrain',
  title: `Undrain ${id} of ${service}`,
  effect: `${id} gets calls again when it is ready.`,
  path: `instances/${encodeURIComponent(id)}/undrain`,
  body: {},
  words: ['instance', 'undrain', service, id],
});

/** @type {(service: string, group: string, retry: boolean) => Action} */
export const startRollout = (service, group, retry) => ({
  service,
  label: retry ? 'Retry rollout' : 'Start rollout',
  title: `${retry ? 'Retry' : 'Start'} the rollout of ${group} in ${service}`,
  effect: `${group} gets more calls step by step, by the default plan. It is rolled back if it fails.`,
  path: 'rollout',
  body: { group, retry },
  words: ['rollout', 'start', service, group, ...(retry ? ['--retry'] : [])],
});

/**
 * The ways to steer a rollout. Each applies to all of its services.
 * @param {{id?: number, targets: {service: string, canary: string}[]}} rollout Without `id`: the current one.
 */
export function steering({ id, targets: [{ service, canary }] }) {
  /** @type {(verb: string, label: string, effect: string) => Action} */
  const steer = (verb, label, effect) => ({
    service,
    label,
    title: `${label} the rollout of ${canary} in ${service}`,
    effect,
    path: `rollout/${verb}`,
    body: id ? { expected_id: id } : { group: canary },
    words: ['rollout', verb, service, canary],
  });
  const { label, title } = rollBack(service, canary);
  const promote = steer('promote', 'Promote', 'The rollout makes its next step now, whatever the evidence says.');
  const abort = steer('abort', label, `This aborts the rollout. ${canary} gets no more calls.`);
  return {
    pause: steer('pause', 'Pause', 'The rollout stays at this step. Failures still roll it back.'),
    resume: steer('resume', 'Resume', 'The rollout continues when this step has passed.'),
    promote: /** @type {Action} */ ({ ...promote, guard: 'dry_run' }),
    abort: { ...abort, title, isUrgent: true },
  };
}

/**
 * The change that an alarm or a refusal advises. `undefined` if the console cannot make it.
 * @param {Advised} advised
 * @returns {Action | undefined}
 */
export function proposal({ kind, service, target }) {
  const steer = steering({ targets: [{ service, canary: target }] });
  switch (kind) {
    case 'rollback': return rollBack(service, target);
    case 'switch': return switchTo(service, target);
    case 'drain': return { ...drain(service, target), label: `Drain ${target}` };
    case 'undrain': return { ...undrain(service, target), label: `Undrain ${target}` };
    case 'start_rollout': return startRollout(service, target, false);
    case 'retry_rollout': return startRollout(service, target, true);
    case 'promote': return steer.promote;
    case 'abort': return steer.abort;
    default: return undefined;
  }
}

/** @param {string[]} words Arguments of `trimtab`. They are quoted for a POSIX shell. */
export function commandLine(words) {
  const quoted = words.map((word) => (/^[\w%+,./:=@-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`));
  return ['trimtab', ...quoted].join(' ');
}
