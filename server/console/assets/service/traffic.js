// The picture of the calls from the callers to the groups, with the intended and the observed share of each.

/** @import { Child } from '../dom.js' */
/** @import { DescribeResponse, GroupStatus, RouteChange } from 'trimtab-api' */
import { rollBack, setShare, startRollout } from '../actions.js';
import { actionButton } from '../dialog.js';
import { h } from '../dom.js';
import {
  NOTHING, WHOLE, count, duration, label, latency, percent, plural, rate, ratio, ruleText, share, weights,
} from '../format.js';
import { colour, groupName, isInUse } from '../groups.js';
import { card, empty, facts, notice } from '../parts.js';
import { isBake, isLive } from '../rollout.js';

/** The width of the line for all calls, in pixels. */
const FULL_WIDTH = 30;
/** The usual height of a group, in pixels. */
const ROW_HEIGHT = 64;
const FIRST_SHARE = 100;

/**
 * @param {DescribeResponse} status
 * @param {RouteChange[]} changes Newest first.
 */
export function trafficCard(status, changes) {
  const { groups, fallback_route: fallback, no_instance_requests: lost } = status;
  if (groups.length === 0) return card('Traffic', null, empty('No groups', h('p', {}, 'No instance is registered.')));
  const newest = newestRelease(status, changes);
  const shown = groups.some(isInUse) ? groups.filter(isInUse) : groups;
  const folded = groups.filter((group) => !shown.includes(group));
  const rows = shown.map((group) => row(status, group, group.name === newest));
  return card('Traffic', h('span.muted', {}, observation(status)),
    fallback && notice('warn', `Callers use the route that instances reported: ${weights(fallback)}.`),
    lost > 0 && notice('bad', `${plural(lost, 'call')} found no instance.`),
    groups.map((group) => cause(status, group)),
    groups.map((group) => directRequests(status, group)),
    h('div.flow', {}, callers(status), lines({ ...status, groups: shown }), h('ul.flow-groups', {}, rows)),
    folded.length > 0 && h('details.folded', {},
      h('summary', {}, `${plural(folded.length, 'release')} without instances`),
      h('p.muted', {}, folded.map(({ name, state }) => `${name} (${label(state).toLowerCase()})`).join(', '))));
}

/**
 * Names the most frequent error status of a group, while an alarm is about its calls.
 * @type {(status: DescribeResponse, group: GroupStatus) => Child}
 */
function cause({ alarms }, { name, statuses: [first] }) {
  const hasAlarm = alarms.some(({ kind, group }) => kind === 'high_error_rate' || (kind === 'release_high_error_rate' && group === name));
  if (!hasAlarm || !first) return null;
  const requests = `${count(first.requests)} of ${plural(first.method_requests, 'call')}`;
  return notice('bad', `${name}: ${first.status} for ${requests} of the method ${first.method}.`);
}

/**
 * These calls are in the numbers of the group, but not in its share.
 * @type {(status: DescribeResponse, group: GroupStatus) => Child}
 */
function directRequests({ route, window_ms }, { name, direct_requests: requests }) {
  const rules = (route?.rules ?? []).filter((rule) => rule.group === name).map(ruleText);
  if (requests === 0 && rules.length === 0) return null;
  const text = `Apart from its share, ${name} gets ${requests ? rate(requests, window_ms) : 'no calls'} by rule or by name`;
  return notice('info', `${text}${rules.length > 0 ? `: ${rules.join('; ')}` : ''}.`);
}

/**
 * The group with weight that got its first calls last. A rollback of an older group would give this one more calls.
 * @type {(status: DescribeResponse, changes: RouteChange[]) => string | undefined}
 */
function newestRelease({ route }, changes) {
  const raised = changes.flatMap(({ before, after, kind }) => {
    const groups = before && after && kind !== 'rollback' ? Object.keys(after.weights) : [];
    return groups.filter((group) => !before?.weights[group]);
  });
  return raised.find((group) => route?.weights[group]);
}

/** @param {DescribeResponse} status */
function observation({ totals, window_ms, settles_within_ms: settles }) {
  if (!totals?.requests) return 'No calls are reported';
  if (settles !== null) return `New route. Observed shares follow within ${duration(Math.max(settles, 1000))}`;
  return `Observed in the last ${duration(window_ms ?? 0)}`;
}

/** @param {DescribeResponse} status */
function callers({ callers: total, callers_confirmed: confirmed }) {
  const following = confirmed < total
    ? h('span.over', {}, `${count(total - confirmed)} behind`)
    : h('span.muted', {}, total ? 'on this route' : 'connected');
  return h('div.flow-callers', {}, h('strong', {}, plural(total, 'caller')), ' ', following);
}

/**
 * Each line is as wide as the observed share of its group, or as the intended one while that is unknown.
 * @param {DescribeResponse} status
 */
function lines({ service, groups }) {
  let edge = -FULL_WIDTH / 2;
  const paths = groups.map(({ name, intended_basis_points, observed_basis_points }, index) => {
    const weight = observed_basis_points ?? intended_basis_points;
    const width = (FULL_WIDTH * weight) / WHOLE;
    const [start, end] = [groups.length / 2 + (edge + width / 2) / ROW_HEIGHT, index + 0.5];
    edge += width;
    return h('path', {
      key: name,
      class: `${colour(service, name)} ${weight ? '' : 'unused'}`,
      d: `M0 ${start}C.5 ${start} .5 ${end} 1 ${end}`,
      'stroke-width': Math.max(1.5, width),
    });
  });
  const attributes = { viewBox: `0 0 1 ${groups.length}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' };
  return h('div.flow-lines', {}, h('svg', attributes, paths));
}

/** @type {(status: DescribeResponse, group: GroupStatus, isNewest: boolean) => Child} */
function row(status, group, isNewest) {
  const { name, intended_basis_points: intended, observed_basis_points: observed } = group;
  const hasAlarm = status.alarms.some((alarm) =>
    ['release_high_error_rate', 'high_error_rate'].includes(alarm.kind) && alarm.group === name && !alarm.likely_cause);
  const estimate = group.latency_estimate_ms;
  return h('li', { key: name, class: colour(status.service, name), 'aria-label': name },
    h('div.flow-name', {}, groupName(status.service, name), h('span.muted', {}, role(status, group))),
    facts('shares', [
      ['Intended', shareBar(intended, share(intended))],
      ['Observed', shareBar(observed ?? 0, observed === null ? NOTHING : percent(observed / WHOLE))],
    ]),
    facts('numbers', [
      ['Ready', h('span', { class: group.is_lost && 'over' }, `${count(group.ready)}/${count(group.instances)}`)],
      ['Requests', rate(group.requests, status.window_ms)],
      ['Failed', h('span', { class: hasAlarm && 'over' }, percent(ratio(group.errors, group.requests)))],
      estimate === null ? ['p50', latency(group.latency_p50_ms)] : ['Mean', `~${latency(estimate)}`],
      ['p99', latency(group.latency_p99_ms)],
    ]),
    actions(status, group, isNewest));
}

/** @type {(basisPoints: number, text: string) => Child} */
function shareBar(basisPoints, text) {
  return [h('span.meter', { style: { '--filled': share(basisPoints) } }), h('span', {}, text)];
}

/** @type {(status: DescribeResponse, group: GroupStatus) => string} */
function role({ rollout }, { name, state }) {
  const target = rollout && isLive(rollout) ? rollout.targets[0] : undefined;
  if (target?.canary === name) return 'Canary';
  if (target?.controls.includes(name)) return 'Control';
  if (state === 'remote') return 'Another region';
  return state === 'dark' ? 'No weight yet' : label(state);
}

/** @type {(status: DescribeResponse, group: GroupStatus, isNewest: boolean) => Child} */
function actions({ service, groups, rollout, route }, { name, state, intended_basis_points: weight }, isNewest) {
  // A live rollout owns the weights, and has its own buttons.
  if (groups.length < 2 || state === 'remote' || (rollout && isLive(rollout) && !isBake(rollout))) return null;
  const hasOnlyRules = weight === 0 && route?.rules.some((rule) => rule.group === name);
  return h('div.actions', {},
    (isNewest || hasOnlyRules) && actionButton({ ...rollBack(service, name), label: 'Roll back' }, 'small caution'),
    ['dark', 'torn_down', 'rolled_back'].includes(state) &&
      actionButton(startRollout(service, name, state === 'rolled_back'), 'small'),
    weight < WHOLE && state !== 'retiring' && actionButton(setShare(service, name, weight || FIRST_SHARE, route?.weights ?? {}), 'small'));
}
