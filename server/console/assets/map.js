// The service map: a dependency graph showing health and rollout status.

/** @import { Child } from './dom.js' */
/** @import { Page } from './frame.js' */
/** @import { DescribeResponse, ServiceMap } from 'trimtab-api' */
import { parameter, setParameters } from './address.js';
import { healthBadge } from './alarms.js';
import { get, ROOT, servicePath } from './api.js';
import { h } from './dom.js';
import { count, percent, plural, rate, ratio } from './format.js';
import { arrow, NODE, place } from './map/layout.js';
import { empty, loadingState, notice, searchField } from './parts.js';
import { Polled } from './polled.js';
import { isLive, rolloutState } from './rollout.js';
import { Stream } from './stream.js';

/** Error rate at which an edge turns red. */
const FAILING_ERROR_RATE = 0.05;
const ZOOM_MIN = 0.6;
/** Total horizontal margin, in pixels. */
const MARGINS = 48;

/** @typedef {{from: string, to: string, requests: number, errors: number}} Edge */

/** @returns {Page} */
export function mapPage() {
  const center = () => parameter('service').trim();
  /** @type {Polled<ServiceMap>} */
  const map = new Polled(2000, () =>
    get(center() ? `/map?service=${encodeURIComponent(center())}` : '/map'),
  );
  const view = () => {
    const response = map.poll(center());
    const isUnknown = ['not_found', 'invalid_argument'].includes(map.error?.code ?? '');
    return [
      h(
        'div.page-head',
        {},
        h(
          'div',
          {},
          h('h1', {}, 'Service map'),
          response && !isUnknown && h('p.muted', {}, scope(response, center())),
        ),
        searchField('Focus on a service', parameter('service'), (service) =>
          setParameters({ service }),
        ),
      ),
      isUnknown
        ? h('div.card', {}, empty('Service not found', h('p', {}, 'Enter the full service name.')))
        : [loadingState('the map', map), response && content(response)],
    ];
  };
  // The stream is only used for the connection indicator.
  return { title: 'Service map', section: '/map', stream: new Stream({ limit: '1' }), view };
}

/** @type {(map: ServiceMap, center: string) => string} */
function scope({ services, total, omitted }, center) {
  const more = omitted ? `. ${count(omitted)} more not shown` : '';
  if (center) return `${center} and its neighbors, based on traffic in the last 10 s${more}`;
  if (services.length === total)
    return `All ${plural(total, 'service')}, based on traffic in the last 10 s`;
  return `Showing only services that need attention (${count(total)} services in total)${more}`;
}

/** @param {ServiceMap} map */
function content(map) {
  if (map.services.length === 0) {
    return h(
      'div.card',
      {},
      map.total
        ? empty(
            'No services need attention',
            h('p', {}, 'Enter a service name to see its neighbors.'),
          )
        : empty('No services yet'),
    );
  }
  const edges = edgesOf(map);
  return [
    map.unreachable_replicas.length > 0 &&
      notice('warn', 'A replica is unreachable, so traffic data may be incomplete.'),
    h('section.card.map', { 'aria-label': 'Service map', tabindex: 0 }, drawing(map, edges)),
    h(
      'p.muted',
      {},
      'Connections appear only for callers that identify their own service. DNS and Eureka callers do not report traffic.',
    ),
  ];
}

/**
 * Builds one edge per pair of services, aggregating over the caller's releases.
 * @param {ServiceMap} map
 */
function edgesOf({ services, dependencies, omitted }) {
  const shown = new Set(services.map(({ service }) => service));
  /** @type {Map<string, Edge>} */
  const edges = new Map();
  for (const { caller_service: from, service: to, requests, errors } of dependencies) {
    if (!from || from === to || !shown.has(to) || (omitted && !shown.has(from))) continue;
    const sum = edges.get(`${from} ${to}`) ?? { requests: 0, errors: 0 };
    edges.set(`${from} ${to}`, {
      from,
      to,
      requests: sum.requests + requests,
      errors: sum.errors + errors,
    });
  }
  return [...edges.values()];
}

/** @type {(map: ServiceMap, edges: Edge[]) => Child} */
function drawing({ services, window_ms }, edges) {
  const byName = new Map(services.map((service) => [service.service, service]));
  const linked = [...new Set(edges.flatMap(({ from, to }) => [from, to]))];
  const alone = services.filter(({ service }) => !linked.includes(service));
  const others =
    alone.length > 0 &&
    h(
      'div.map-alone',
      {},
      alone.map((service) => node(service.service, service, {})),
    );
  if (linked.length === 0) return others;
  const graph = place(linked, edges);
  const { width, height } = graph.graph();
  const at = (/** @type {{x: number, y: number}} */ { x, y }) => ({
    left: `${x}px`,
    top: `${y}px`,
  });
  const fails = (/** @type {Edge} */ { requests, errors }) =>
    errors >= requests * FAILING_ERROR_RATE;
  return [
    h(
      'div.map-area',
      { style: { width: `${width}px`, height: `${height}px`, zoom: fit(width) } },
      h(
        'svg',
        { width, height, 'aria-hidden': 'true' },
        edges.map((edge) =>
          h('path', {
            key: `${edge.from} ${edge.to}`,
            class: fails(edge) && 'fails',
            d: arrow(graph.edge(edge.from, edge.to).points),
          }),
        ),
      ),
      edges.map((edge) =>
        h(
          'span.map-label',
          {
            key: `${edge.from} ${edge.to}`,
            class: fails(edge) && 'over',
            title: `${edge.from} calls ${edge.to}: ${rate(edge.requests, window_ms)}, ${percent(ratio(edge.errors, edge.requests))} errors`,
            style: at(graph.edge(edge.from, edge.to)),
          },
          fails(edge)
            ? `${Math.round((100 * edge.errors) / edge.requests)}% errors`
            : rate(edge.requests, window_ms),
        ),
      ),
      linked.map((name) => node(name, byName.get(name), at(graph.node(name)))),
    ),
    others,
  ];
}

/**
 * Returns the zoom that fits the window. Below ZOOM_MIN labels are illegible, so the map scrolls.
 * @param {number} width In pixels.
 */
const fit = (width) => Math.max(ZOOM_MIN, Math.min(1, (innerWidth - MARGINS) / width));

/** @type {(name: string, service: DescribeResponse | undefined, position: object) => Child} */
function node(name, service, position) {
  const style = { ...position, width: `${NODE.width}px`, height: `${NODE.height}px` };
  if (!service)
    return h(
      'div.map-node',
      { key: name, style },
      h('strong', {}, name),
      h('p.muted', {}, 'Caller only'),
    );
  const { rollout, totals, window_ms } = service;
  const badge = healthBadge(service);
  return h(
    'a.map-node',
    {
      key: name,
      href: ROOT + servicePath(name),
      class: badge.attributes.class.replace('badge', ''),
      style,
    },
    h('strong', { title: name }, name),
    h('p', {}, badge, h('span.muted', {}, rate(totals?.requests ?? 0, window_ms))),
    rollout && isLive(rollout) && h('p.muted', {}, rolloutState(rollout)),
  );
}
