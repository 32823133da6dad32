// The Callers tab: a service's callers and the revision each is using.

/** @import { CallerDetail, CallerList, DescribeResponse } from 'trimtab-api' */
/** @import { Polled } from '../polled.js' */
import { warnings } from '../dialog.js';
import { h } from '../dom.js';
import { count, duration, NO_VALUE, plural } from '../format.js';
import { badge, empty, loadingState, pager, table } from '../parts.js';
import { redraw } from '../redraw.js';
import { sortingBy } from '../sorting.js';

const PAGE_SIZE = 25;
const COLUMNS = ['Caller', 'Route', 'Kind', 'Zone', '>Revision', '>Replica'];
const title = (/** @type {CallerDetail} */ { part_of, name, caller_id }) =>
  part_of.replace('/', ' ') || name || caller_id;
const SORTING = sortingBy({
  Caller: title,
  Kind: ({ kind }) => kind,
  Zone: ({ zone }) => zone,
  Revision: ({ revision }) => revision,
  Replica: ({ replica_id }) => replica_id,
});

/** @param {Polled<CallerList>} list */
export function callersTab(list) {
  let offset = 0;
  const goToPage = (/** @type {number} */ first) => {
    offset = first;
    redraw();
  };
  /** @param {CallerList} response */
  const content = ({ callers, total, confirmed, route_revision }) => {
    if (total === 0)
      return empty('No callers', h('p', {}, 'No processes are watching this service.'));
    if (offset >= callers.length) offset = 0;
    const following = `${count(confirmed)} of ${plural(total, 'caller')}`;
    const cut = callers.length < total && ` Showing the ${count(callers.length)} furthest behind.`;
    return [
      h(
        'p.toolbar.muted',
        {},
        `Route revision ${route_revision} is in effect on ${following}.`,
        cut,
      ),
      table(
        'Callers',
        COLUMNS,
        SORTING.sorted(callers)
          .slice(offset, offset + PAGE_SIZE)
          .map(row),
        SORTING,
      ),
      pager({ offset, size: PAGE_SIZE, total: callers.length }, goToPage),
    ];
  };
  return (/** @type {DescribeResponse} */ status) => {
    const response = list.poll(`${status.route_revision} ${status.callers_confirmed}`);
    return [
      loadingState('callers', list),
      response && [warnings(response.warnings), content(response)],
    ];
  };
}

/** @param {CallerDetail} caller */
function row(caller) {
  return {
    key: `${caller.replica_id} ${caller.caller_id}`,
    cells: [
      [
        title(caller),
        h(
          'p.detail',
          {},
          [caller.part_of && caller.name, title(caller) !== caller.caller_id && caller.caller_id]
            .filter(Boolean)
            .join(' · '),
        ),
      ],
      routeState(caller),
      caller.kind || 'Rust client',
      caller.zone || NO_VALUE,
      caller.revision || NO_VALUE,
      caller.replica_id,
    ],
  };
}

/** @param {CallerDetail} caller */
function routeState({ confirmed, nack_message: nack, lag_ms: behind }) {
  if (nack) return [badge('bad', 'Rejected'), h('p.detail', {}, nack)];
  if (confirmed) return badge('good', 'Synced');
  return badge('warn', behind === null ? 'Pending' : `Lagging for ${duration(behind)}`);
}
