// The traffic diagram: flow from callers to groups, with configured and observed weights.

/** @import { Child } from '../dom.js' */
/** @import { DescribeResponse, GroupStatus } from 'trimtab-api' */
import { rollBack, setShare, startRollout } from '../actions.js';
import { adviceList, summary, tone } from '../deploy.js';
import { actionButton } from '../dialog.js';
import { h } from '../dom.js';
import {
  count,
  duration,
  label,
  lastPeriod,
  latency,
  NO_VALUE,
  percent,
  plural,
  rate,
  ratio,
  ruleText,
  share,
  TOTAL_WEIGHT,
  weights,
} from '../format.js';
import { color, groupName, isInUse } from '../groups.js';
import { card, empty, facts, notice } from '../parts.js';
import { isBake, isLive } from '../rollout.js';

/** Line width for 100% of traffic, in pixels. */
const FULL_WIDTH = 30;
/** Typical height of a group's row, in pixels. */
const ROW_HEIGHT = 64;
const FIRST_SHARE = 100;

/** @param {DescribeResponse} status */
export function trafficCard(status) {
  const { groups, fallback_route: fallback, no_instance_requests: lost } = status;
  if (groups.length === 0)
    return card('Traffic', null, empty('No groups', h('p', {}, 'No instances are registered.')));
  const shown = groups.some(isInUse) ? groups.filter(isInUse) : groups;
  const collapsed = groups.filter((group) => !shown.includes(group));
  const rows = shown.map((group) => row(status, group));
  return card(
    'Traffic',
    h('span.muted', {}, observation(status)),
    deployNotice(status),
    fallback &&
      notice(
        'warn',
        `Callers are using the fallback route reported by instances: ${weights(fallback)}.`,
      ),
    lost > 0 && notice('bad', `${plural(lost, 'request')} had no available instance.`),
    groups.map((group) => cause(status, group)),
    groups.map((group) => directRequests(status, group)),
    h(
      'div.flow',
      {},
      callers(status),
      lines({ ...status, groups: shown }),
      h('ul.flow-groups', {}, rows),
    ),
    collapsed.length > 0 &&
      h(
        'details.collapsed',
        {},
        h('summary', {}, `${plural(collapsed.length, 'release')} without instances`),
        h(
          'p.muted',
          {},
          collapsed.map(({ name, state }) => `${name} (${label(state).toLowerCase()})`).join(', '),
        ),
      ),
  );
}

/**
 * Shows a group's most common error status while an error rate alarm is firing.
 * @type {(status: DescribeResponse, group: GroupStatus) => Child}
 */
function cause({ alarms }, { name, statuses: [first] }) {
  const hasAlarm = alarms.some(
    ({ kind, group }) =>
      kind === 'high_error_rate' || (kind === 'release_high_error_rate' && group === name),
  );
  if (!hasAlarm || !first) return null;
  const requests = `${count(first.requests)} of ${plural(first.method_requests, 'request')}`;
  return notice('bad', `${name}: ${first.status} for ${requests} to ${first.method}.`);
}

/**
 * Describes direct requests, which count toward a group's metrics but not its observed share.
 * @type {(status: DescribeResponse, group: GroupStatus) => Child}
 */
function directRequests({ route, window_ms }, { name, direct_requests: requests }) {
  const rules = (route?.rules ?? []).filter((rule) => rule.group === name).map(ruleText);
  if (requests === 0 && rules.length === 0) return null;
  const text = `In addition to weighted traffic, ${name} receives ${requests ? rate(requests, window_ms) : 'no requests'} through rules or direct targeting`;
  return notice('info', `${text}${rules.length > 0 ? `: ${rules.join('; ')}` : ''}.`);
}

/** @param {DescribeResponse} status */
function deployNotice({ deploy }) {
  // A deploy with a rollout has no status of its own, because the rollout's card shows that.
  if (!deploy?.status) return null;
  const { status } = deploy;
  // The release's row already has a rollback button, but after a return that's one of two choices.
  const hasChoice = status.actions.some(({ action }) => action?.command.includes(' --to '));
  const actions = status.actions.filter(({ action }) => hasChoice || action?.kind !== 'rollback');
  return notice(tone(status), summary(deploy.group, status), adviceList({ ...status, actions }));
}

/** @param {DescribeResponse} status */
function observation({ totals, window_ms, settles_within_ms: settles }) {
  if (!totals?.requests) return 'No traffic reported';
  const period = `Observed in the ${lastPeriod(window_ms)}`;
  if (settles === null) return period;
  return `${period}. The route changed, so shares will update within ${duration(Math.max(settles, 1000))}`;
}

/** @param {DescribeResponse} status */
function callers({ callers: total, callers_confirmed: confirmed }) {
  const following =
    confirmed < total
      ? h('span.over', {}, `${count(total - confirmed)} lagging`)
      : h('span.muted', {}, total ? 'in sync' : 'connected');
  return h('div.flow-callers', {}, h('strong', {}, plural(total, 'caller')), ' ', following);
}

/**
 * Draws lines proportional to each group's observed share, falling back to its weight.
 * @param {DescribeResponse} status
 */
function lines({ service, groups }) {
  let edge = -FULL_WIDTH / 2;
  const paths = groups.map(({ name, intended_basis_points, observed_basis_points }, index) => {
    const weight = observed_basis_points ?? intended_basis_points;
    const width = (FULL_WIDTH * weight) / TOTAL_WEIGHT;
    const [start, end] = [groups.length / 2 + (edge + width / 2) / ROW_HEIGHT, index + 0.5];
    edge += width;
    return h('path', {
      key: name,
      class: `${color(service, name)} ${weight ? '' : 'unused'}`,
      d: `M0 ${start}C.5 ${start} .5 ${end} 1 ${end}`,
      'stroke-width': Math.max(1.5, width),
    });
  });
  const attributes = {
    viewBox: `0 0 1 ${groups.length}`,
    preserveAspectRatio: 'none',
    'aria-hidden': 'true',
  };
  return h('div.flow-lines', {}, h('svg', attributes, paths));
}

/** @type {(status: DescribeResponse, group: GroupStatus) => Child} */
function row(status, group) {
  const { name, intended_basis_points: intended, observed_basis_points: observed } = group;
  const hasAlarm = status.alarms.some(
    (alarm) =>
      ['release_high_error_rate', 'high_error_rate'].includes(alarm.kind) &&
      alarm.group === name &&
      !alarm.likely_cause,
  );
  const estimate = group.latency_estimate_ms;
  return h(
    'li',
    { key: name, class: color(status.service, name), 'aria-label': name },
    h(
      'div.flow-name',
      {},
      groupName(status.service, name),
      h('span.muted', {}, role(status, group)),
    ),
    facts('shares', [
      ['Weight', shareBar(intended, share(intended))],
      [
        'Observed',
        shareBar(observed ?? 0, observed === null ? NO_VALUE : percent(observed / TOTAL_WEIGHT)),
      ],
    ]),
    facts('numbers', [
      [
        'Ready',
        h(
          'span',
          { class: group.is_lost && 'over' },
          `${count(group.ready)}/${count(group.instances)}`,
        ),
      ],
      ['Requests', rate(group.requests, status.window_ms)],
      [
        'Error rate',
        h('span', { class: hasAlarm && 'over' }, percent(ratio(group.errors, group.requests))),
      ],
      estimate === null
        ? ['p50', latency(group.latency_p50_ms)]
        : ['Mean', `~${latency(estimate)}`],
      ['p99', latency(group.latency_p99_ms)],
    ]),
    actions(status, group),
  );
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
  if (state === 'remote') return 'Remote region';
  return state === 'dark' ? 'No weight yet' : label(state);
}

/** @type {(status: DescribeResponse, group: GroupStatus) => Child} */
function actions(
  { service, groups, rollout, route, deploy },
  { name, state, intended_basis_points: weight },
) {
  // An active rollout controls the weights and has its own buttons.
  if (groups.length < 2 || state === 'remote' || (rollout && isLive(rollout) && !isBake(rollout)))
    return null;
  const isDeployed = weight > 0 && deploy?.group === name;
  const isCanary = isDeployed || !['active', 'standby'].includes(state);
  const needsRedeploy = ['withdrawn', 'rolled_back'].includes(state);
  const hasOnlyRules =
    weight === 0 && state !== 'standby' && route?.rules.some((rule) => rule.group === name);
  return h(
    'div.actions',
    {},
    (isDeployed || hasOnlyRules) &&
      actionButton({ ...rollBack(service, name), label: 'Roll back' }, 'small caution'),
    (needsRedeploy || ['dark', 'torn_down'].includes(state)) &&
      actionButton(startRollout(service, name, needsRedeploy), 'small'),
    weight < TOTAL_WEIGHT &&
      state !== 'retiring' &&
      actionButton(
        setShare(service, name, weight || FIRST_SHARE, route?.weights ?? {}, isCanary),
        'small',
      ),
  );
}
