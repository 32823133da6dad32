// The button of an action, and the dialog that previews, confirms and follows the change.

/** @import { Action } from './actions.js' */
/** @import { Result } from './change.js' */
/** @import { Child } from './dom.js' */
/** @import { ApiError } from './api.js' */
import { commandLine, proposal } from './actions.js';
import { Change } from './change.js';
import { h, patch } from './dom.js';
import { WHOLE, count, plural, rulesText, sentence, share } from './format.js';
import { weightBar } from './groups.js';
import { command, facts, loadingState, notice } from './parts.js';
import { redraw } from './redraw.js';
import { rolloutState } from './rollout.js';
import { canWrite, session } from './session.js';

const SHARES = [100, 500, 2500, 5000];
/** The registry accepts 512 bytes, and one unit of this length has at most 3. */
const REASON_LENGTH = 170;
const OVERRIDES = /** @type {const} */ (['retry', 'force']);

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById('dialog'));
/** @type {Change | undefined} */
let current;
let reason = '';
let shareText = '';

dialog.addEventListener('cancel', (event) => current?.stage === 'sending' && event.preventDefault());
// The key that opened the dialog must not confirm it, if it is held down.
dialog.addEventListener('keydown', (event) => event.repeat && event.key === 'Enter' && event.preventDefault());
dialog.addEventListener('close', () => {
  // The change may have removed the button that had the focus.
  const focused = document.activeElement;
  if (!dialog.open && !focused?.closest('#page')) document.querySelector('main')?.focus({ preventScroll: true });
});

/**
 * A client that may not change the service gets the command instead.
 * @param {Action} action
 * @param {string} [style] More classes of the button.
 */
export function actionButton(action, style) {
  if (!session.value) return null;
  if (!canWrite(session.value, action.service)) return command(commandLine(action.words));
  const attributes = { key: action.title, type: 'button', class: style, title: action.title, 'aria-haspopup': 'dialog' };
  return h('button.button', { ...attributes, onclick: () => open(action) }, action.label);
}

/**
 * Shows a message of the registry. As in Markdown, backticks enclose code.
 * @param {string} text
 */
export function prose(text) {
  return sentence(text).split('`').map((part, index) => (index % 2 ? h('code', {}, part) : part));
}

/** @param {string[]} texts */
export const warnings = (texts) => texts.map((text) => notice('warn', prose(text)));

export function drawDialog() {
  if (!current || !dialog.open) return;
  patch(dialog, form(current));
  if (!dialog.contains(document.activeElement)) [...dialog.querySelectorAll('button')].at(-1)?.focus();
}

/** @param {Action} action */
function open(action) {
  reason = '';
  shareText = String((action.share?.basisPoints ?? 0) / 100);
  current = new Change(action);
  patch(dialog, form(current));
  dialog.showModal();
}

/** @type {(action: Action, overrides?: Change['overrides']) => void} */
function preview(action, overrides) {
  current = new Change(action, overrides);
  redraw();
}

/** @param {Change} change */
function form(change) {
  const { action, stage } = change;
  const isLocked = stage === 'sending' || stage === 'unknown';
  const isValid = !action.share || chosenShare() === action.share.basisPoints;
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    if (isValid && change === current) change.confirm(reason.trim());
  };
  const outcome = isValid ? stageView(change) : notice('warn', 'Enter a number from 0.01 to 100. For 0, use Roll back.');
  return h('form', { onsubmit },
    h('header', {}, h('h2', { id: 'dialog-title' }, action.title), h('p.muted', {}, action.effect)),
    stage !== 'made' && action.share && shareField(action.share.change, isLocked),
    h('div.outcome', { role: 'status' }, outcome),
    stage !== 'made' && [reasonField(isLocked), sameCommand(change)],
    h('footer', {}, buttons(change, isValid)));
}

/** The share in the input field, in basis points. */
function chosenShare() {
  const basisPoints = Math.round(Number(shareText) * 100);
  return /^\d+(\.\d{1,2})?$/.test(shareText) && basisPoints > 0 && basisPoints <= WHOLE ? basisPoints : undefined;
}

/** @type {(withShare: (basisPoints: number) => Action, isLocked: boolean) => Child} */
function shareField(withShare, isLocked) {
  const choose = (/** @type {string} */ text) => {
    shareText = text;
    const basisPoints = chosenShare();
    if (basisPoints === undefined) redraw();
    else preview(withShare(basisPoints));
  };
  const oninput = (/** @type {{target: HTMLInputElement}} */ { target }) => choose(target.value);
  // Otherwise typing 1 after a share of 5 would make it 51.
  const onfocus = (/** @type {{target: HTMLInputElement}} */ { target }) => target.select();
  return h('div.share-field', {},
    h('label.field', {}, 'Share in percent',
      h('input', { inputmode: 'decimal', readonly: isLocked, value: shareText, oninput, onfocus })),
    SHARES.map((preset) => h('button.button',
      { type: 'button', disabled: isLocked, onclick: () => choose(String(preset / 100)) }, share(preset))));
}

/** @param {boolean} isLocked */
function reasonField(isLocked) {
  const oninput = (/** @type {{target: HTMLInputElement}} */ { target }) => {
    reason = target.value;
    redraw();
  };
  const attributes = { placeholder: 'Optional, for the history', maxlength: REASON_LENGTH, readonly: isLocked };
  return h('label.field', {}, 'Reason', h('input', { ...attributes, value: reason, oninput }));
}

/** @param {Change} change */
function sameCommand({ action, overrides }) {
  const text = reason.trim();
  const words = [...action.words, ...overrides.map((name) => `--${name}`)];
  if (text) words.push(...(text.startsWith('-') ? [`--reason=${text}`] : ['--reason', text]));
  return h('div.field', {}, 'The same from a terminal', command(commandLine(words)));
}

/** @type {(change: Change, isValid: boolean) => Child} */
function buttons({ action, stage }, isValid) {
  const isSent = stage === 'made' || stage === 'unknown';
  const close = { type: 'button', disabled: stage === 'sending', onclick: () => dialog.close() };
  const submit = {
    class: action.isUrgent ? 'danger' : 'primary',
    // Unlike `disabled`, this keeps the focus on the button.
    'aria-disabled': String(!isValid || (stage !== 'previewed' && stage !== 'unknown')),
  };
  return [
    h('button.button', { key: 'close', ...close }, isSent ? 'Close' : 'Cancel'),
    stage !== 'made' && h('button.button', submit, stage === 'unknown' ? 'Send again' : action.label),
  ];
}

/** @param {Change} change */
function stageView(change) {
  const { stage, result, error } = change;
  if (stage === 'sending') return h('p.loading', {}, 'Making the change…');
  if (error && stage === 'unknown') {
    return notice('warn', h('strong', {}, 'It is not known whether the change was made.'), errorText(error),
      h('p', {}, 'It is safe to send it again: the change is made at most once.'));
  }
  if (error) return refusal(change, error);
  if (!result) return h('p.loading', {}, 'Computing the result…');
  const overridden = change.overrides.map((name) => notice('warn', `--${name} overrules a refusal.`));
  if (stage === 'made') return [followers(change), resultView(result, 'Now'), warnings(result.warnings)];
  return [resultView(result, 'After'), warnings(result.warnings), overridden];
}

/** @param {ApiError} error */
function errorText({ message, hints }) {
  return [message, ...hints].map((text) => h('p.verbatim', {}, prose(text)));
}

/** @type {(change: Change, error: ApiError) => Child} */
function refusal({ action, overrides }, error) {
  /** @type {(text: string, chosen: Change['overrides']) => Child} */
  const choice = (text, chosen) =>
    h('button.button', { key: text, type: 'button', onclick: () => preview(action, chosen) }, text);
  const offered = OVERRIDES.filter((name) => error.overrides.includes(name) && !overrides.includes(name));
  return notice('bad', h('strong', {}, 'Nothing was changed.'), errorText(error),
    h('div.actions', {},
      error.actions.map(proposal).map((advised) => advised && actionButton({ ...advised, label: advised.title })),
      choice('Preview again', overrides),
      offered.map((name) => choice(`Preview with --${name}`, [...overrides, name]))));
}

/** @type {(result: Result, after: string) => Child} */
function resultView({ changes, rollout, instance }, after) {
  const routes = (changes ?? []).filter((change) => change.before);
  /** @type {[string, Child][]} */
  const pairs = routes.flatMap((change) => {
    const of = routes.length > 1 ? `: ${change.service}` : '';
    return [
      [`Before${of}`, weightBar(change.service, change.before)],
      [`${after}${of}`, weightBar(change.service, change.after)],
    ];
  });
  for (const change of routes.filter((change) => rulesText(change.before) !== rulesText(change.after))) {
    pairs.push(['Rules before', rulesText(change.before)], [`Rules ${after.toLowerCase()}`, rulesText(change.after)]);
  }
  if (rollout) pairs.push(['Rollout', rolloutState(rollout)]);
  if (instance !== undefined) pairs.push([after, instance ? `${instance.id} is ${instance.status}` : 'Not registered']);
  return pairs.length > 0 ? facts('result', pairs) : notice('info', 'The weights stay as they are.');
}

/**
 * Claims success only when the registry has counted all callers.
 * @param {Change} change
 */
function followers({ acks }) {
  const made = h('strong', {}, 'The change is made.');
  if (!acks) return notice('good', made);
  const isComplete = acks.value?.every((answer) => answer.complete);
  const answers = isComplete ? acks.value : acks.poll();
  if (!answers) return [notice('info', made), loadingState('the count of callers', acks)];
  const callers = answers.reduce((sum, answer) => sum + answer.callers, 0);
  const confirmed = answers.reduce((sum, answer) => sum + answer.confirmed, 0);
  const counted = `${count(confirmed)} of ${plural(callers, 'caller')}`;
  if (isComplete) {
    return notice('good', made, h('p', {}, callers ? `In effect on ${counted}.` : 'No caller is connected.'));
  }
  const behind = answers.flatMap((answer) => answer.laggards).map((caller) => caller.name || caller.caller_id);
  const silent = new Set(answers.flatMap((answer) => answer.unreachable_replicas));
  return [
    notice('info', made, h('p', {}, `Waiting for callers. So far, ${counted} confirmed it.`),
      behind.length > 0 && h('p', {}, `Behind: ${behind.slice(0, 5).join(', ')}${behind.length > 5 ? ', …' : '.'}`),
      [...silent].map((id) => h('p', {}, `Replica ${id} does not answer, so its callers are not counted.`))),
    warnings(answers.flatMap((answer) => answer.warnings)),
    loadingState('the count of callers', acks),
  ];
}
