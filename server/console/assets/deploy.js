// Lays out a deploy's status. The registry decides what it says.

/** @import { Child } from './dom.js' */
/** @import { Tone } from './parts.js' */
/** @import { DeployStatus, Rollout, SuggestedAction } from 'trimtab-api' */
import { suggestedAction } from './actions.js';
import { actionButton, prose } from './dialog.js';
import { h } from './dom.js';
import { label } from './format.js';
import { badge, command, notice } from './parts.js';

/** @type {(status: DeployStatus) => Tone} */
export function tone({ severity, condition }) {
  if (severity) return severity === 'warning' ? 'warn' : 'bad';
  return ['passed', 'monitoring'].includes(condition) ? 'good' : 'info';
}

/** @param {DeployStatus} status */
export const conditionBadge = (status) => badge(tone(status), label(status.condition));

/**
 * Renders what happened, where the traffic is and what happens next, in that order.
 * @type {(release: string, status: DeployStatus) => Child}
 */
export function summary(release, { problem, progress, traffic_summary, next_move }) {
  const [first, ...rest] = [problem, `${release} ${progress}`].filter(Boolean);
  return [
    h('p', {}, h('strong', {}, first)),
    h('p', {}, prose([...rest, traffic_summary].join('. '))),
    next_move?.description && h('p', {}, prose(next_move.description)),
  ];
}

/**
 * Renders the advice, best first, and then the buttons that nothing calls for.
 * @type {(status: DeployStatus, rollout?: Rollout) => Child}
 */
export function adviceList({ actions, problem }, rollout) {
  /** @type {(suggested: SuggestedAction, index: number) => Child} */
  const control = ({ action: suggested }, index) => {
    if (!suggested) return null;
    const action = suggestedAction(suggested, rollout);
    if (!action) return command(suggested.command);
    if (!action.isDestructive) return actionButton(action, '');
    return actionButton(action, problem && index === 0 ? 'danger' : 'caution');
  };
  const advised = actions.filter(({ advice }) => advice);
  const others = actions.filter(({ advice }) => !advice);
  return [
    advised.map((suggested, index) =>
      suggested.action
        ? h('div.actions', {}, prose(`${suggested.advice}:`), control(suggested, index))
        : notice('warn', prose(suggested.advice)),
    ),
    h(
      'div.actions',
      {},
      others.map((suggested) => control(suggested, -1)),
    ),
  ];
}
