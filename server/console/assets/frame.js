// What all pages have: the navigation, the state of the connection, and the warning about old data.

/** @import { Child } from './dom.js' */
/** @import { Stream } from './stream.js' */
/** @import { StatusResponse } from 'trimtab-api' */
import { ROOT, get } from './api.js';
import { h } from './dom.js';
import { author, duration, plural, sentence } from './format.js';
import { badge, icon } from './parts.js';
import { Polled } from './polled.js';
import { session } from './session.js';

/**
 * @typedef {object} Page
 * @property {string} title
 * @property {'/' | '/map' | '/cluster'} section The link of the navigation that it belongs to.
 * @property {Stream<any>} stream
 * @property {() => Child} view
 */

const STATES = { connecting: 'Connecting', live: 'Live', old: 'Not live' };

/** @type {Polled<StatusResponse>} */
const cluster = new Polled(15_000, () => get('/cluster'));

/** @param {Page} page */
export function frame(page) {
  const { state } = page.stream;
  // After a failure, another replica may answer.
  const client = session.poll(state === 'old');
  /** @type {(href: string, ...content: Child[]) => Child} */
  const link = (href, ...content) =>
    h('a', { href: ROOT + href, 'aria-current': href === page.section && 'true' }, content);
  return [
    h('header.top', {},
      h('div.top-bar', {},
        h('a.brand', { href: `${ROOT}/` },
          h('img', { src: `${ROOT}/assets/logo.svg`, alt: '' }), h('span', {}, 'Trimtab')),
        client?.cluster_name && h('strong.cluster-name', {}, client.cluster_name),
        h('nav', { 'aria-label': 'Pages' }, link('/', 'Services'), link('/map', 'Map'),
          link('/cluster', 'Cluster', clusterSign(page))),
        client && h('span.client', {},
          [author({ actor: '', ...client }), !client.can_write && 'Read only'].filter(Boolean).join(' · ')),
        h('span.connection', { class: state, title: client && `Replica ${client.replica_id}` }, STATES[state])),
      h('div', { role: 'alert' }, loginEnded() || (state === 'old' && oldData(page.stream)))),
    h('main', { tabindex: -1, class: state === 'old' && 'old' }, page.view()),
  ];
}

/** @param {Page} page */
function clusterSign({ section, stream }) {
  /** @type {StatusResponse | undefined} */
  const status = section === '/cluster' ? stream.value : cluster.poll(stream.state === 'old');
  if (!status?.alarms.length) return null;
  const isWarning = status.alarms.every((alarm) => alarm.severity === 'warning');
  return badge(isWarning ? 'warn' : 'bad', plural(status.alarms.length, isWarning ? 'warning' : 'alarm'));
}

function loginEnded() {
  return session.error?.code === 'login_ended' && h('p.old-data', {}, icon('warn'),
    h('span', {}, h('strong', {}, 'Your login has ended.'), ' ',
      h('button.button.small', { onclick: () => location.reload() }, 'Log in again')));
}

/** @param {Stream<any>} stream */
function oldData({ value, error, age }) {
  const isLeaderless = !error && value?.possibly_stale;
  const title = !value ? 'No data.' : isLeaderless ? 'This data may be old.' : 'This data is old.';
  const cause = isLeaderless ? 'The replica has no leader' : (error?.message ?? 'The replica sends no updates');
  // Screen readers would repeat the whole alert for each new second.
  const lastUpdate = value && !isLeaderless &&
    h('span', { 'aria-hidden': 'true' }, `Last update ${duration(age)} ago. `);
  return h('p.old-data', {}, icon('warn'),
    h('span', {}, h('strong', {}, title), ' ', lastUpdate, `${sentence(cause)} The page keeps trying.`));
}
