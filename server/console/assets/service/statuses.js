// The Statuses tab: unsuccessful requests by method and status.

/** @import { DescribeResponse } from 'trimtab-api' */
import { h } from '../dom.js';
import { count, lastPeriod, percent, ratio } from '../format.js';
import { groupName } from '../groups.js';
import { empty, table } from '../parts.js';
import { sortingBy } from '../sorting.js';

/** Longer names are truncated on the left, because gRPC methods share a prefix. */
const METHOD_MAX = 48;
const COLUMNS = ['Method', 'Group', 'Status', '>Requests', '>% of method'];
const SORTING = sortingBy({
  Method: (/** @type {ReturnType<typeof statusesOf>[0]} */ { method }) => method,
  Group: ({ group }) => group,
  Status: ({ status }) => status,
  Requests: ({ requests }) => requests,
  '% of method': ({ requests, method_requests }) => requests / method_requests,
});

/** @param {DescribeResponse} status */
export function statusesOf({ groups }) {
  const all = groups.flatMap(({ name, statuses }) =>
    statuses.map((entry) => ({ ...entry, group: name })),
  );
  return all.sort((a, b) => Number(b.is_failure) - Number(a.is_failure) || b.requests - a.requests);
}

/** @param {DescribeResponse} described */
export function statusesTab(described) {
  const entries = SORTING.sorted(statusesOf(described));
  const rows = entries.map(({ group, method, status, is_failure, requests, method_requests }) => ({
    key: `${group} ${method} ${status}`,
    cells: [
      h(
        'code',
        { title: method },
        method.length > METHOD_MAX ? `…${method.slice(1 - METHOD_MAX)}` : method,
      ),
      groupName(described.service, group),
      h('span', { class: is_failure && 'over' }, status),
      count(requests),
      percent(ratio(requests, method_requests)),
    ],
  }));
  const period = lastPeriod(described.window_ms);
  if (rows.length > 0)
    return [
      h('p.toolbar.muted', {}, `Based on traffic in the ${period}.`),
      table('Statuses', COLUMNS, rows, SORTING),
    ];
  return empty(
    `No error statuses reported in the ${period}`,
    h(
      'p',
      {},
      'Methods and statuses are reported by the Rust client and Envoy, but not by gRPC clients.',
    ),
  );
}
