// The layout shared by all pages: navigation, connection status and the stale data banner.

/** @import { Child } from './dom.js' */
/** @import { Stream } from './stream.js' */
/** @import { StatusResponse } from 'trimtab-api' */
import { get, ROOT } from './api.js';
import { h } from './dom.js';
import { author, duration, plural, sentence } from './format.js';
import { badge, icon } from './parts.js';
import { Polled } from './polled.js';
import { session } from './session.js';

/**
 * @typedef {object} Page
 * @property {string} title
 * @property {'/' | '/map' | '/cluster'} section The navigation link to highlight.
 * @property {Stream<any>} stream
 * @property {() => Child} view
 */

const STATES = { connecting: 'Connecting', live: 'Live', stale: 'Stale' };

/** @type {Polled<StatusResponse>} */
const cluster = new Polled(15_000, () => get('/cluster'));

/** @param {Page} page */
export function frame(page) {
  const { state } = page.stream;
  // Refresh the session after a failure, since we may have reconnected to another replica.
  const client = session.poll(state === 'stale');
  /** @type {(href: string, ...content: Child[]) => Child} */
  const link = (href, ...content) =>
    h('a', { href: ROOT + href, 'aria-current': href === page.section && 'true' }, content);
  return [
    h(
      'header.top',
      {},
      h(
        'div.top-bar',
        {},
        h(
          'a.brand',
          { href: `${ROOT}/` },
          h('img', { src: `${ROOT}/assets/logo.svg`, alt: '' }),
          h('span', {}, 'Trimtab'),
        ),
        client?.cluster_name && h('strong.cluster-name', {}, client.cluster_name),
        h(
          'nav',
          { 'aria-label': 'Main' },
          link('/', 'Services'),
          link('/map', 'Map'),
          link('/cluster', 'Cluster', clusterBadge(page)),
        ),
        client &&
          h(
            'span.client',
            {},
            [author({ actor: '', ...client }), !client.can_write && 'Read-only']
              .filter(Boolean)
              .join(' · '),
          ),
        h(
          'span.connection',
          { class: state, title: client && `Replica ${client.replica_id}` },
          STATES[state],
        ),
      ),
      h(
        'div',
        { role: 'alert' },
        sessionExpiredBanner() || (state === 'stale' && staleBanner(page.stream)),
      ),
    ),
    h('main', { tabindex: -1, class: state === 'stale' && 'stale' }, page.view()),
  ];
}

/** @param {Page} page */
function clusterBadge({ section, stream }) {
  /** @type {StatusResponse | undefined} */
  const status = section === '/cluster' ? stream.value : cluster.poll(stream.state === 'stale');
  if (!status?.alarms.length) return null;
  const isWarning = status.alarms.every((alarm) => alarm.severity === 'warning');
  return badge(
    isWarning ? 'warn' : 'bad',
    plural(status.alarms.length, isWarning ? 'warning' : 'alarm'),
  );
}

function sessionExpiredBanner() {
  return (
    session.error?.code === 'session_expired' &&
    h(
      'p.stale-data',
      {},
      icon('warn'),
      h(
        'span',
        {},
        h('strong', {}, 'Your session has expired.'),
        ' ',
        h('button.button.small', { onclick: () => location.reload() }, 'Sign in again'),
      ),
    )
  );
}

/** @param {Stream<any>} stream */
function staleBanner({ value, error, age }) {
  const isLeaderless = !error && value?.possibly_stale;
  const title = !value ? 'No data.' : isLeaderless ? 'Data may be stale.' : 'Data is stale.';
  const cause = isLeaderless
    ? 'The replica has no leader'
    : (error?.message ?? 'The replica has stopped sending updates');
  // Hidden from screen readers, which would otherwise repeat the alert every second.
  const lastUpdate =
    value &&
    !isLeaderless &&
    h('span', { 'aria-hidden': 'true' }, `Last updated ${duration(age)} ago. `);
  return h(
    'p.stale-data',
    {},
    icon('warn'),
    h('span', {}, h('strong', {}, title), ' ', lastUpdate, `${sentence(cause)} Reconnecting…`),
  );
}
