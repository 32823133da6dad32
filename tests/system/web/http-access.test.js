// Tests HTTP access control: roles, Host, Origin, content type and the proxy token.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import { after, before, test } from 'node:test';
import { open, request, tlsOptions } from './http.js';
import { Registry, until } from './processes.js';

const ALLOWED = 'allowed';
/**
 * Roles from docs/guides/http-api.md. The proxy uses the main port, which doesn't serve probes or
 * metrics.
 */
const RIGHTS = {
  operator: { probe: ALLOWED, metrics: ALLOWED, read: ALLOWED, change: ALLOWED },
  deployer: { probe: ALLOWED, metrics: ALLOWED, read: ALLOWED, change: ALLOWED },
  'deployer of another service': { probe: ALLOWED, metrics: ALLOWED, read: ALLOWED, change: 403 },
  backup: { probe: ALLOWED, metrics: 403, read: 403, change: 403 },
  source: { probe: ALLOWED, metrics: ALLOWED, read: ALLOWED, change: 403 },
  reader: { probe: ALLOWED, metrics: ALLOWED, read: ALLOWED, change: 403 },
  service: { probe: ALLOWED, metrics: ALLOWED, read: ALLOWED, change: 403 },
  'no certificate': { probe: ALLOWED, metrics: 403, read: 403, change: 403 },
  'anonymous allowed': { probe: ALLOWED, metrics: ALLOWED, read: ALLOWED, change: 403 },
  'proxy of an operator': { probe: 404, metrics: 404, read: ALLOWED, change: ALLOWED },
  'proxy of a reader': { probe: 404, metrics: 404, read: ALLOWED, change: 403 },
  'proxy without its token': { probe: 401, metrics: 401, read: 401, change: 401 },
  'proxy with a wrong token': { probe: 401, metrics: 401, read: 401, change: 401 },
};
const UNDESCRIBED = ['/', '/services/pay', '/cluster', '/assets/main.js', '/openapi.json'];
const KINDS = { '/livez': 'probe', '/readyz': 'probe', '/metrics': 'metrics' };
const REQUIRED_FIELDS = { group: 'v2', weights: { v1: 5000, v2: 5000 }, capacity: 7 };

let strict, lenient, proxy, clients, routes;

async function start(...flags) {
  const registry = await Registry.start({ tls: true, flags });
  await registry.servers('pay', 'v1', 2);
  await registry.servers('pay', 'v2', 2);
  // A finished rollout gives every read something to return without blocking weight changes.
  await registry.cli('rollout', 'start', 'pay', 'v2', '--no-wait');
  await registry.cli('rollout', 'abort', 'pay');
  return registry;
}

function direct(registry, directory) {
  return {
    origin: registry.replicas[0].url,
    ...tlsOptions(registry, directory, { keepAlive: true }),
  };
}

const proxied = ({ origin }, token) => ({
  origin,
  headers: token && { authorization: `Bearer ${token}` },
});
const histories = () =>
  Promise.all([strict, lenient].map((registry) => registry.cli('history', 'pay')));

async function statusOf({ origin, ...client }, { path, json }, headers) {
  const response = await open(origin + path, {
    ...client,
    json,
    headers: { ...client.headers, ...headers },
  });
  if (response.headers['content-type'] === 'text/event-stream') response.destroy();
  else await text(response);
  return response.statusCode;
}

/** Lists every operation in the OpenAPI spec so that new routes are covered automatically. */
function routesOf(description) {
  const described = Object.entries(description.paths).flatMap(([template, operations]) => {
    const path = template.replace('{service}', 'pay').replace('{instance}', 'v1-1');
    return Object.values(operations).map(({ requestBody }) => {
      if (!requestBody) return { path, kind: KINDS[path] ?? 'read' };
      const { required = [] } = requestBody.content['application/json'].schema;
      const fields = Object.fromEntries(required.map((name) => [name, REQUIRED_FIELDS[name]]));
      // A teardown needs either `group` or `replaced_by`, so the schema requires neither.
      if (path.endsWith('/teardown')) fields.group = REQUIRED_FIELDS.group;
      return { path, kind: 'change', json: { ...fields, redeploy: true } };
    });
  });
  return [...described, ...UNDESCRIBED.map((path) => ({ path, kind: 'read' }))];
}

before(async () => {
  [strict, lenient] = await Promise.all([
    start(
      ...['--http-hosts', 'registry.example', '--audit-log', 'audit.json'],
      // Opening the other ports must not open this one.
      ...['--allow-anonymous', 'dns,xds'],
    ),
    start('--allow-anonymous', 'http'),
  ]);
  const reader = await strict.certificate('reader/ann');
  const readerProxy = await strict.proxy('--tls', reader);
  proxy = await strict.proxy();
  clients = {
    operator: direct(strict, join(strict.directory, 'certs/operator-ann')),
    deployer: direct(strict, await strict.certificate('deployer/pay')),
    'deployer of another service': direct(strict, await strict.certificate('deployer/mail')),
    backup: direct(strict, await strict.certificate('backup/cron')),
    source: direct(strict, await strict.certificate('source/kubernetes')),
    reader: direct(strict, reader),
    service: direct(strict, await strict.certificate('service/pay')),
    'no certificate': direct(strict),
    'anonymous allowed': direct(lenient),
    'proxy of an operator': proxied(proxy, proxy.token),
    'proxy of a reader': proxied(readerProxy, readerProxy.token),
    'proxy without its token': proxied(proxy),
    'proxy with a wrong token': proxied(proxy, readerProxy.token),
  };
  routes = routesOf(
    (await request(`${clients.operator.origin}/openapi.json`, clients.operator)).body,
  );
  assert.deepEqual(new Set(routes.map(({ kind }) => kind)), new Set(Object.keys(RIGHTS.operator)));
  for (const client of [clients.operator, clients['anonymous allowed']]) {
    await until(
      'the targets',
      async () => (await statusOf(client, { path: '/api/v1/prometheus' })) === 200,
    );
  }
});
after(() => Promise.all([strict?.stop(), lenient?.stop()]));

for (const [name, rights] of Object.entries(RIGHTS)) {
  test(`every route enforces the access table: ${name}`, async () => {
    const earlier = await histories();
    for (const { path, kind, json } of routes.filter(({ kind }) => kind in rights)) {
      const isAllowed = rights[kind] === ALLOWED;
      const status = await statusOf(clients[name], {
        path,
        json: json && { ...json, dry_run: isAllowed },
      });
      // A 409 means that the request was authorized, then rejected by a guard.
      const expected = !isAllowed ? [rights[kind]] : json ? [200, 409] : [200];
      assert.ok(expected.includes(status), `${kind} ${path}: ${status} instead of ${expected}`);
    }
    assert.deepEqual(await histories(), earlier);
  });
}

test('a deployer cannot include another service alongside its own', async () => {
  for (const action of ['switch', 'rollback', 'rollout']) {
    const json = { group: 'v2', with: { mail: 'v2' }, dry_run: true };
    assert.equal(
      await statusOf(clients.deployer, { path: `/api/v1/services/pay/${action}`, json }),
      403,
      action,
    );
  }
});

test('denied changes are recorded in the audit log', async () => {
  const lines = () => readFileSync(join(strict.directory, 'audit.json'), 'utf8').split('\n');
  await until('the line', () =>
    lines().some((line) => line.includes('reader/ann') && line.includes('canary')),
  );
});

for (const name of ['operator', 'proxy of an operator']) {
  test(`cross-site reads and writes are blocked: ${name}`, async () => {
    const client = clients[name];
    const { hostname, port } = new URL(client.origin);
    const foreign = [
      { host: `evil.example:${port}` },
      { host: `evil.example:${port}`, origin: `http://evil.example:${port}` },
      { origin: 'https://evil.example' },
      { origin: `http://${hostname}:1` },
      { origin: 'null' },
    ];
    const forms = [
      'application/x-www-form-urlencoded',
      'multipart/form-data; boundary=x',
      'text/plain',
    ];
    const earlier = await histories();
    for (const route of routes.filter(({ kind }) => ['read', 'change'].includes(kind))) {
      for (const headers of foreign) {
        assert.equal(
          await statusOf(client, route, headers),
          403,
          `${route.path} ${JSON.stringify(headers)}`,
        );
      }
      for (const type of route.json ? forms : []) {
        assert.equal(
          await statusOf(client, route, { 'content-type': type }),
          415,
          `${route.path} ${type}`,
        );
      }
    }
    const canary = { path: '/api/v1/services/pay/canary' };
    assert.equal(await statusOf(client, { path: `${canary.path}?group=v2` }), 405);
    assert.deepEqual(await histories(), earlier);

    const json = { group: 'v2', basis_points: 100 + earlier[0].length, redeploy: true };
    assert.equal(await statusOf(client, { ...canary, json }, { origin: client.origin }), 200);
    assert.equal((await histories())[0][0].after.weights.v2, json.basis_points);
  });
}

test('--http-hosts allows an extra host, while only probes accept any', async () => {
  assert.equal(
    await statusOf(clients.reader, { path: '/api/v1/services' }, { host: 'registry.example' }),
    200,
  );
  for (const [path, kind] of Object.entries(KINDS)) {
    const status = await statusOf(clients.reader, { path }, { host: 'other.example' });
    assert.equal(status, kind === 'probe' ? 200 : 403, path);
  }
});

test('the proxy moves its token from the URL to a cookie', async () => {
  const wrong = await request(`${proxy.origin}/cluster?token=${'0'.repeat(32)}`);
  assert.deepEqual([wrong.status, wrong.headers['set-cookie']], [401, undefined]);
  const { headers } = await request(`${proxy.origin}/cluster?token=${proxy.token}`);
  assert.equal(headers.location, '/cluster');
  assert.match(headers['set-cookie'][0], /HttpOnly; SameSite=/);
  const [cookie] = headers['set-cookie'][0].split(';');
  assert.equal(await statusOf(proxied(proxy), { path: '/cluster' }, { cookie }), 200);
});
