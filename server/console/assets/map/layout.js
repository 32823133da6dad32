// Lays out the service map with callers to the left of their dependencies, or above them in narrow
// windows.

import { Graph, layout } from '../dagre.js';

/** In pixels. */
export const NODE = { width: 196, height: 84 };
const NARROW = 860;
const LABEL = { width: 58, height: 20, labelpos: 'c' };

/** @typedef {{x: number, y: number}} Point */

let last = { key: '', graph: new Graph() };

/**
 * Computes the layout, cached by topology so that the map stays still as metrics update.
 * @param {string[]} names
 * @param {{from: string, to: string}[]} edges
 */
export function place(names, edges) {
  const [nodes, pairs] = [names.toSorted(), edges.map(({ from, to }) => [from, to]).sort()];
  const rankdir = innerWidth < NARROW ? 'TB' : 'LR';
  const key = JSON.stringify([nodes, pairs, rankdir]);
  if (key !== last.key) {
    const graph = new Graph().setGraph({
      rankdir,
      nodesep: 18,
      ranksep: 44,
      edgesep: 8,
      marginx: 18,
      marginy: 18,
    });
    for (const name of nodes) graph.setNode(name, { ...NODE });
    for (const [from, to] of pairs) graph.setEdge(from, to, { ...LABEL });
    layout(graph);
    last = { key, graph };
  }
  return last.graph;
}

/**
 * Returns an SVG path that curves along the points and ends in an arrowhead.
 * @param {Point[]} points
 */
export function arrow(points) {
  const [first, before, end] = [points[0], points[points.length - 2], points[points.length - 1]];
  const bends = points.slice(1, -1).map((point, index) => {
    const next = points[index + 2];
    return `Q${point.x} ${point.y} ${(point.x + next.x) / 2} ${(point.y + next.y) / 2}`;
  });
  const angle = Math.atan2(end.y - before.y, end.x - before.x);
  const barb = (/** @type {number} */ turn) =>
    `${end.x - 8 * Math.cos(angle + turn)} ${end.y - 8 * Math.sin(angle + turn)}`;
  return `M${first.x} ${first.y}${bends.join('')}L${end.x} ${end.y}M${barb(0.45)}L${end.x} ${end.y}L${barb(-0.45)}`;
}
