// The methods and statuses of the calls that did not succeed.

/** @import { DescribeResponse } from 'trimtab-api' */
import { h } from '../dom.js';
import { count, duration, percent, ratio } from '../format.js';
import { groupName } from '../groups.js';
import { empty, table } from '../parts.js';
import { sortingBy } from '../sorting.js';

/** A longer method loses its front, because gRPC methods differ only at their ends. */
const METHOD_MAX = 48;
const COLUMNS = ['Method', 'Group', 'Status', '>Requests', '>Of the method'];
const SORTING = sortingBy({
  Method: (/** @type {ReturnType<typeof statusesOf>[0]} */ { method }) => method,
  Group: ({ group }) => group,
  Status: ({ status }) => status,
  Requests: ({ requests }) => requests,
  'Of the method': ({ requests, method_requests }) => requests / method_requests,
});

/** @param {DescribeResponse} status */
export function statusesOf({ groups }) {
  const all = groups.flatMap(({ name, statuses }) => statuses.map((entry) => ({ ...entry, group: name })));
  return all.sort((a, b) => Number(b.is_failure) - Number(a.is_failure) || b.requests - a.requests);
}

/** @param {DescribeResponse} described */
export function statusesTab(described) {
  const entries = SORTING.sorted(statusesOf(described));
  const rows = entries.map(({ group, method, status, is_failure, requests, method_requests }) => ({
    key: `${group} ${method} ${status}`,
    cells: [
      h('code', { title: method }, method.length > METHOD_MAX ? `…${method.slice(1 - METHOD_MAX)}` : method),
      groupName(described.service, group),
      h('span', { class: is_failure && 'over' }, status),
      count(requests),
      percent(ratio(requests, method_requests)),
    ],
  }));
  if (rows.length > 0) return table('Statuses', COLUMNS, rows, SORTING);
  return empty(`No error status was reported in the last ${duration(described.window_ms ?? 0)}`,
    h('p', {}, 'The client crate and Envoy report methods and statuses. gRPC clients do not.'));
}
