// Texts of the registry name the next command. This replaces a command by the button or link that does the same.

/** @import { Action } from './actions.js' */
/** @import { Child } from './dom.js' */
import { drain, rollBack, startRollout, steering, switchTo } from './actions.js';
import { ROOT, servicePath } from './api.js';
import { h } from './dom.js';

/** A command is in backticks, or ends its sentence. Text in double quotes is from a client, and is skipped. */
const COMMAND = /("(?:[^"\\]|\\.)*"|`trimtab [^`]+`|(?<=^|: )trimtab .+?(?=\.?$|\. ))/;

/** @type {(text: string, path: string) => Child} */
const link = (text, path) => h('a.link', { href: ROOT + path }, text);

/** @type {Record<string, (...names: string[]) => Action>} Each `*` stands for a name. */
const ACTIONS = {
  'rollback * *': rollBack,
  'switch * *': switchTo,
  'instance drain * *': (service, id) => ({ ...drain(service, id), label: `Drain ${id}` }),
  'rollout start * *': (service, group) => startRollout(service, group, false),
  'rollout start * * --retry': (service, group) => startRollout(service, group, true),
  'rollout promote * *': (service, canary) => steering({ targets: [{ service, canary }] }).promote,
  'rollout abort * *': (service, canary) => steering({ targets: [{ service, canary }] }).abort,
};

/** @type {Record<string, (...names: string[]) => Child>} */
const VIEWS = {
  'status *': (service) => link(`the page of ${service}`, servicePath(service)),
  'rollout status *': (service) => link(`the rollout of ${service}`, servicePath(service)),
  'rules *': (service) => link(`the page of ${service}`, servicePath(service)),
  'resolve *': (service) => link('the tab Instances', `${servicePath(service)}?tab=instances`),
  'history *': (service) => link('the tab History', `${servicePath(service)}?tab=history`),
  '(?:services|rollout status)': () => link('the page Services', '/'),
  'cluster status': () => link('the page Cluster', '/cluster'),
  'rollout promote': () => h('strong', {}, 'Promote'),
  '(?:shift|switch|switch * GROUP)': () => h('strong', {}, 'Set share'),
  'rollback * GROUP': () => h('strong', {}, 'Roll back'),
  'rollout start * GROUP': () => h('strong', {}, 'Start rollout'),
};

/** @type {<T>(table: Record<string, (...names: string[]) => T>, line: string) => T | undefined} */
function find(table, line) {
  for (const [pattern, make] of Object.entries(table)) {
    const found = line.match(`^trimtab ${pattern.replaceAll('*', '([^-\\s]\\S*)')}$`);
    if (found) return make(...found.slice(1));
  }
  return undefined;
}

/**
 * `undefined` if the console cannot do what the command does.
 * @type {(line: string, button: (action: Action) => Child) => Child}
 */
export function control(line, button) {
  const action = find(ACTIONS, line);
  return find(VIEWS, line) ?? (action && button(action));
}

/** @type {(text: string, button: (action: Action) => Child) => Child} */
export function withControls(text, button) {
  return text.split(COMMAND).map((part, index) => {
    if (index % 2 === 0 || part.startsWith('"')) return part;
    const line = part.replaceAll('`', '');
    return control(line, button) ?? h('code', {}, line);
  });
}
