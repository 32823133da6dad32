// Shared UI components.

/** @import { Child } from './dom.js' */
/** @import { Polled } from './polled.js' */
/** @import { Sorting } from './sorting.js' */
import { h } from './dom.js';
import { count, date, duration, sentence, timeOfDay } from './format.js';
import { now } from './session.js';
import { chosenOrder, nextOrder } from './sorting.js';

/** @typedef {'good' | 'warn' | 'bad' | 'info' | 'plain'} Tone */

/** Icons use a 16×16 grid. Each tone has its own shape, so color is never the only cue. */
const CIRCLE = 'M8 1.75a6.25 6.25 0 1 0 0 12.5 6.25 6.25 0 0 0 0-12.5z';
const ICONS = {
  good: `${CIRCLE}M5.4 8.2l1.8 1.8 3.4-3.8`,
  warn: 'M8 2 14.5 13.5h-13zM8 6.5v3M8 11.5v.1',
  bad: 'M5.4 1.75h5.2l3.65 3.65v5.2l-3.65 3.65H5.4L1.75 10.6V5.4zM8 4.8v3.8M8 11v.1',
  info: `${CIRCLE}M8 7.5V11M8 5v.1`,
  plain: 'M8 5a3 3 0 1 0 0 6 3 3 0 0 0 0-6z',
  search: 'M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM10.4 10.4l3.4 3.4',
  copy: 'M5.5 5.5h8v8h-8zM10.5 3.5v-1h-8v8h1',
};

/** @param {keyof typeof ICONS} name */
export function icon(name) {
  return h(
    'svg.icon',
    { viewBox: '0 0 16 16', 'aria-hidden': 'true' },
    h('path', { d: ICONS[name] }),
  );
}

/** @type {(tone: Tone, text: string) => import('./dom.js').View} */
export const badge = (tone, text) => h('span.badge', { class: tone }, icon(tone), text);

/** @type {(tone: Tone, ...content: Child[]) => Child} */
export const notice = (tone, ...content) =>
  h('div.notice', { class: tone }, icon(tone), h('div', {}, content));

/** @type {(title: string, ...content: Child[]) => Child} */
export const empty = (title, ...content) =>
  h('div.empty', {}, h('p.empty-title', {}, title), content);

/** @type {(title: string, extra: Child, ...content: Child[]) => Child} */
export function card(title, extra, ...content) {
  return h(
    'section.card',
    { key: title, 'aria-label': title },
    h('header', {}, h('h2', {}, title), extra),
    content,
  );
}

/**
 * Renders label/value pairs as a description list.
 * @param {string} style The list's CSS class.
 * @param {([string, Child] | false)[]} pairs
 */
export function facts(style, pairs) {
  return h(
    `dl.${style}`,
    {},
    pairs.map((pair) => pair && h('div', {}, h('dt', {}, pair[0]), h('dd', {}, pair[1]))),
  );
}

/**
 * Renders a table. On narrow screens, rows become blocks with labeled cells.
 * @param {string} name
 * @param {string[]} columns Headings. A `>` prefix right-aligns the column.
 * @param {{key: string | number, cells: Child[]}[]} rows The first cell is the row header.
 * @param {Sorting} [sorting]
 */
export function table(name, columns, rows, sorting) {
  const headings = columns.map((column) => column.replace('>', ''));
  const classes = columns.map((column) => column.startsWith('>') && 'number');
  /** @type {(content: Child, index: number) => Child} */
  const cell = (content, index) =>
    index === 0
      ? h('th', { scope: 'row' }, content)
      : h('td', { class: classes[index], 'data-heading': headings[index] }, content);
  const order = chosenOrder(sorting?.headings ?? []);
  /** @type {(text: string, index: number) => Child} */
  const heading = (text, index) => {
    const onclick = () => {
      nextOrder(text, Boolean(classes[index]));
      sorting?.changed?.();
    };
    const direction = order?.heading === text && (order.descending ? 'descending' : 'ascending');
    return h(
      'th',
      { scope: 'col', class: classes[index], 'aria-sort': direction },
      sorting?.headings.includes(text)
        ? h('button.sort', { title: `Sort by ${text}`, onclick }, text)
        : text,
    );
  };
  return h(
    'table.rows',
    { key: name, 'aria-label': name },
    h('thead', {}, h('tr', {}, headings.map(heading))),
    h(
      'tbody',
      {},
      rows.map(({ key, cells }) => h('tr', { key }, cells.map(cell))),
    ),
  );
}

/**
 * @param {{offset: number, size: number, total: number}} page
 * @param {(offset: number) => void} go
 */
export function pager({ offset, size, total }, go) {
  if (offset === 0 && total <= size) return null;
  /** @type {(text: string, to: number, isEnabled: boolean) => Child} */
  const button = (text, to, isEnabled) =>
    h(
      'button.button',
      { 'aria-disabled': String(!isEnabled), onclick: () => isEnabled && go(to) },
      text,
    );
  const range = `${count(Math.min(offset + 1, total))}–${count(Math.min(offset + size, total))} of ${count(total)}`;
  return h(
    'div.pager',
    {},
    h('span.muted', {}, range),
    button('Previous', Math.max(0, offset - size), offset > 0),
    button('Next', offset + size, offset + size < total),
  );
}

/**
 * Renders a search box, which the `/` shortcut focuses.
 * @type {(name: string, value: string, change: (value: string) => void) => Child}
 */
export function searchField(name, value, change) {
  const oninput = (/** @type {{target: HTMLInputElement}} */ { target }) => change(target.value);
  const attributes = {
    type: 'search',
    'aria-label': name,
    placeholder: name,
    spellcheck: 'false',
    maxlength: 63,
  };
  return h(
    'div.search',
    {},
    icon('search'),
    h('input', { ...attributes, value, oninput }),
    h('kbd', {}, '/'),
  );
}

/** @param {string} line */
export function command(line) {
  const onclick = () => navigator.clipboard.writeText(line);
  const copy = h(
    'button',
    { type: 'button', 'aria-label': `Copy ${line}`, title: 'Copy', onclick },
    icon('copy'),
  );
  // The clipboard API is only available in secure contexts.
  return h('span.command', {}, h('code', {}, line), navigator.clipboard && copy);
}

/** @param {string | null} time RFC 3339. */
export function ago(time) {
  if (!time) return null;
  const ms = Date.parse(time);
  return h(
    'time',
    { datetime: time, title: `${date(ms)}, ${timeOfDay(ms)}` },
    `${duration(now() - ms)} ago`,
  );
}

/**
 * Renders the loading or error state of polled data.
 * @param {string} what
 * @param {Polled<any>} polled
 */
export function loadingState(what, { value, error }) {
  if (!error) return value === undefined && h('p.loading', {}, 'Loading…');
  return notice(
    'warn',
    `Unable to ${value === undefined ? 'load' : 'refresh'} ${what}: ${sentence(error.message)}`,
  );
}
