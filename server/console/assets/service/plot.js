// Plots a chart's curves. Labels are HTML because the SVG is stretched to fit.

/** @import { Child } from '../dom.js' */
import { h } from '../dom.js';

/**
 * @typedef {object} Curve
 * @property {string} key
 * @property {string} style CSS classes.
 * @property {(number | null)[]} values One per position. `null` leaves a gap.
 * @property {number[]} [base] Lower edge of the filled area. Omit for a plain line.
 */

const SIZE = 1000;

/**
 * @param {number[]} positions From 0 at the left edge to 1 at the right edge.
 * @param {Curve[]} curves
 * @param {{least: number, most?: number, format: (value: number) => string}} axis `least` and
 *   `most` bound the y-axis maximum.
 * @param {Child} overlay
 */
export function plot(positions, curves, { least, most = Infinity, format }, overlay) {
  const highest = Math.max(
    least,
    ...curves.flatMap((curve) => curve.values.map((value) => value ?? 0)),
  );
  const top = Math.min(most, roundUp(highest));
  /** @type {(value: number, index: number) => string} */
  const point = (value, index) =>
    `${(positions[index] * SIZE).toFixed(1)} ${((1 - value / top) * SIZE).toFixed(1)}`;
  const shapes = curves.map(({ key, style, values, base }) => {
    // `h0` makes a single point visible.
    const line = values.map((value, index) => {
      if (value === null) return '';
      return (values[index - 1] ?? null) === null
        ? `M${point(value, index)}h0`
        : `L${point(value, index)}`;
    });
    const outline = base && [
      ...base.map((low, index) => point(values[index] ?? low, index)),
      ...base.map(point).reverse(),
    ];
    return h(
      'g',
      { key, class: style },
      outline && h('path.area', { d: `M${outline.join('L')}z` }),
      h('path.line', { d: line.join('') }),
    );
  });
  const levels = [1, 0.5, 0].map((part) =>
    h('span.level', { style: { bottom: `${part * 100}%` } }, h('span', {}, format(top * part))),
  );
  return h(
    'div.plot',
    {},
    levels,
    h(
      'svg',
      { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' },
      shapes,
    ),
    overlay,
  );
}

/**
 * Rounds up to an axis maximum whose midpoint is also a round number.
 * @param {number} value
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return (
    power * ([1, 1.2, 1.6, 2, 2.4, 3, 4, 6, 8].find((factor) => factor * power >= value) ?? 10)
  );
}
