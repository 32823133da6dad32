// The first page: services with alarms, rollouts, and then all other services.

/** @import { Child } from './dom.js' */
/** @import { Page } from './frame.js' */
/** @import { DescribeResponse, Overview, Rollout } from 'trimtab-api' */
import { steering } from './actions.js';
import { parameter, setParameters } from './address.js';
import { alarmList, healthBadge, likelyCause } from './alarms.js';
import { ROOT, servicePath } from './api.js';
import { actionButton, prose } from './dialog.js';
import { h } from './dom.js';
import { NOTHING, WHOLE, author, count, latency, percent, plural, rate, ratio } from './format.js';
import { assignColours, weightBar } from './groups.js';
import { ago, card, command, empty, facts, pager, searchField, table } from './parts.js';
import { isFailing, isLive, rolloutBadge, rolloutState, steps } from './rollout.js';
import { changeText } from './service/history.js';
import { now } from './session.js';
import { chosenOrder } from './sorting.js';
import { Stream } from './stream.js';

const PAGE_SIZE = 50;
const COLUMNS = ['Service', 'Health', 'Intended', 'Observed', '>Ready', '>Callers', '>Requests', '>Failed', '>Latency'];
const SORTED = ['Service', 'Ready', 'Callers', 'Requests', 'Failed'];
/** An alarm needs a higher share of failed calls. */
const FAILED_SHARE_MARKED = 0.01;
const TYPING_MS = 150;
/** Further rollouts are folded, so that they do not push the services off the screen. */
const ROLLOUTS_SHOWN = 4;
const ENDED_ROLLOUT_SHOWN_MS = 3_600_000;

const search = () => parameter('search').trim().toLowerCase();
const offset = () => Math.max(0, parseInt(parameter('offset')) || 0);

/** The registry sorts, because the page has only some of the services. */
function query() {
  const order = chosenOrder(SORTED);
  const sort = order && { sort: order.heading.toLowerCase(), descending: String(order.descending) };
  return { search: search(), limit: String(PAGE_SIZE), offset: String(offset()), ...sort };
}

/** @returns {Page} */
export function overviewPage() {
  /** @type {Stream<Overview>} */
  const stream = new Stream(query());
  let typing = 0;
  const find = (/** @type {string} */ text) => {
    setParameters({ search: text, offset: '' });
    clearTimeout(typing);
    typing = setTimeout(() => stream.follow(query()), TYPING_MS);
  };
  const turnPage = (/** @type {number} */ to) => {
    setParameters({ offset: to ? String(to) : '' });
    stream.follow(query());
    scrollTo(0, 0);
  };
  const view = () => [
    h('div.page-head', {}, headline(stream.value), searchField('Search services', parameter('search'), find)),
    stream.value && [
      sections(stream.value, () => turnPage(0)),
      pager({ offset: offset(), size: PAGE_SIZE, total: stream.value.matching }, turnPage),
    ],
  ];
  return { title: 'Services', section: '/', stream, view };
}

/** @param {Overview | undefined} overview */
function headline(overview) {
  if (!overview?.total) return h('div', {}, h('h1', {}, 'Services'));
  const { total, unhealthy, hidden, rollouts } = overview;
  const failing = rollouts.filter(isFailing).length;
  const need = (/** @type {number} */ number) => `${number === 1 ? 'needs' : 'need'} attention`;
  let title = `No alarms in ${plural(total, 'service')}`;
  if (unhealthy) title = `${count(unhealthy)} of ${plural(total, 'service')} ${need(unhealthy)}`;
  else if (failing) title = `${plural(failing, 'rollout')} ${need(failing)}`;
  const live = rollouts.filter(isLive).length;
  const details = [
    live ? `${plural(live, 'rollout')} in progress` : 'No rollout in progress',
    search() && `${plural(overview.matching, 'service')} found`,
    hidden && `${count(hidden)} more had no instance for a day`,
  ];
  return h('div', {}, h('h1', {}, title), h('p.muted', {}, details.filter(Boolean).join(' · ')));
}

/** @param {DescribeResponse} service */
const isFaulty = ({ health }) => health === 'down' || health === 'degraded';

/** @param {string} service */
const serviceLink = (service) => h('a.name', { href: ROOT + servicePath(service) }, service);

/** @type {(overview: Overview, sort: () => void) => Child} */
function sections(overview, sort) {
  overview.services.forEach(assignColours);
  const faulty = overview.services.filter(isFaulty);
  const others = overview.services.filter((service) => !isFaulty(service));
  return [
    overview.alarms.length > 0 && card('The registry', null, alarmList(overview.alarms)),
    faulty.length > 0 && h('section.problems', { 'aria-label': 'Services with alarms' }, faulty.map((service) =>
      (isOnlySymptom(service) ? symptom(service) : problem(service)))),
    offset() === 0 && rolloutList(overview.rollouts, faulty),
    others.length > 0 && card(faulty.length ? 'Other services' : 'Services', null, serviceTable(others, sort)),
    offset() === 0 && changeList(overview.changes),
    overview.services.length === 0 && h('div.card', {}, noServices(overview)),
  ];
}

/** @param {Overview} overview */
function noServices({ total, matching }) {
  if (matching > 0) return empty('No services on this page');
  if (total > 0) return empty('Nothing found', h('p', {}, 'Try a service, a release, an instance, an address or metadata.'));
  return empty('No services yet', h('p', {}, 'A service appears when its first instance registers. To try it:'),
    command('trimtab demo server catalog v41 web --instances 3'));
}

/**
 * @param {DescribeResponse} service
 * @returns {[string, Child][]}
 */
function numbers({ totals, window_ms, callers }) {
  const { ready = 0, instances = 0, requests = 0, errors = 0, latency_mean_ms: mean = null } = totals ?? {};
  return [
    ['Ready', `${count(ready)}/${count(instances)}`],
    ['Callers', count(callers)],
    ['Requests', rate(requests, window_ms)],
    ['Failed', h('span', { class: errors > requests * FAILED_SHARE_MARKED && 'over' }, percent(ratio(errors, requests)))],
    ['Latency', latency(mean)],
  ];
}

/**
 * The shares of the calls that the groups really get.
 * @param {DescribeResponse} service
 */
function observed({ groups }) {
  const parts = groups.flatMap(({ name, intended_basis_points: weight, observed_basis_points: part }) =>
    (part !== null && (weight || part) ? `${name} ${percent(part / WHOLE)}` : []));
  return parts.join(', ') || NOTHING;
}

/** @param {DescribeResponse} service */
const isOnlySymptom = ({ alarms }) => alarms.length > 0 && alarms.every((alarm) => alarm.likely_cause);

/**
 * One line, because the card of the cause has the next step.
 * @param {DescribeResponse} service
 */
function symptom(service) {
  const { service: name, totals } = service;
  return h('article.card.problem.symptom.line', { key: name, 'aria-label': name },
    h('h2', {}, serviceLink(name)), healthBadge(service),
    h('p', {}, `${percent(ratio(totals?.errors ?? 0, totals?.requests ?? 0))} of its calls fail, likely because of ${likelyCause(service)}`));
}

/** @param {import('trimtab-api').RouteChange[]} all Newest first. */
function changeList(all) {
  const rows = all.filter((change) => change.service.includes(search())).map((change) => ({
    key: change.service,
    cells: [serviceLink(change.service), changeText(change), author(change) || NOTHING, change.reason || NOTHING, ago(change.at)],
  }));
  return rows.length > 0 && card('Changes of the last hour', null, table('Changes', ['Service', 'Last change', 'By', 'Reason', '>When'], rows));
}

/** @param {DescribeResponse} service */
function problem(service) {
  const name = service.service;
  return h('article.card.problem', { key: name, class: likelyCause(service) && 'symptom', 'aria-label': name },
    h('header', {},
      h('div.titled', {}, h('h2', {}, serviceLink(name)), healthBadge(service)),
      h('div.problem-shares', {}, weightBar(name, service.route), h('p.detail', {}, 'Observed: ', observed(service))),
      facts('numbers', numbers(service))),
    alarmList(service.alarms) || h('p.toolbar.muted', {}, 'At least half of its calls fail, but they are too few for an alarm.'));
}

/** @type {(services: DescribeResponse[], changed: () => void) => Child} */
function serviceTable(services, changed) {
  const rows = services.map((service) => ({
    key: service.service,
    cells: [
      serviceLink(service.service),
      healthBadge(service),
      weightBar(service.service, service.route),
      h('span.muted', {}, observed(service)),
      ...numbers(service).map(([, value]) => value),
    ],
  }));
  return table('Services', COLUMNS, rows, { headings: SORTED, changed });
}

/** @type {(all: Rollout[], faulty: DescribeResponse[]) => Child} */
function rolloutList(all, faulty) {
  const isRecent = (/** @type {Rollout} */ { changed_at }) =>
    now() - Date.parse(changed_at ?? '') < ENDED_ROLLOUT_SHOWN_MS;
  const rank = (/** @type {Rollout} */ rollout) =>
    [isFailing(rollout), rollout.state === 'held', isLive(rollout), true].indexOf(true);
  const items = all
    .filter((rollout) => isLive(rollout) || isRecent(rollout))
    .filter((rollout) => rollout.targets.some((target) => target.service.includes(search())))
    .sort((a, b) => rank(a) - rank(b))
    .map((rollout) => rolloutItem(rollout, faulty.some((service) => service.rollout?.id === rollout.id)));
  const folded = items.splice(ROLLOUTS_SHOWN);
  return items.length > 0 && card('Rollouts', null, h('ul.rollouts', {}, items),
    folded.length > 0 && h('details', {}, h('summary', {}, `${folded.length} more`), h('ul.rollouts', {}, folded)));
}

/** @type {(rollout: Rollout, isServiceFaulty: boolean) => Child} */
function rolloutItem(rollout, isServiceFaulty) {
  return h('li', { key: rollout.id },
    h('div.rollout-text', {},
      h('div.titled', {}, rollout.targets.map((target) => serviceLink(target.service)), rolloutBadge(rollout, isServiceFaulty)),
      h('p', {}, rolloutState(rollout)),
      rollout.message && h('p', { class: isFailing(rollout) ? 'over' : 'muted' }, prose(rollout.message))),
    steps(rollout),
    h('div.actions', {}, isLive(rollout)
      ? actionButton(steering(rollout).abort, isFailing(rollout) ? 'danger' : '')
      : h('span.muted', {}, ago(rollout.changed_at))));
}
