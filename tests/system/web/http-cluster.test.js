// Checks the probes and the proxy while replicas start and fail.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { request, tlsOptions } from './http.js';
import { Registry, until } from './processes.js';

test('probes and the proxy track the cluster lifecycle', async (t) => {
  const registry = await Registry.start({ replicas: 3, tls: true, start: false });
  t.after(() => registry.stop());
  const { replicas } = registry;
  const probe = async (replica, path) =>
    (await request(replica.url + path, tlsOptions(registry))).status;
  const passes = (replica, path) => until(path, async () => (await probe(replica, path)) === 200);
  let survivor, api;

  await t.test('a replica waiting for its peers is live but not ready', async () => {
    await replicas[0].launch();
    await passes(replicas[0], '/livez');
    assert.equal(await probe(replicas[0], '/readyz'), 503);
  });

  await t.test('all replicas become ready', async () => {
    for (const replica of replicas.slice(1)) await replica.launch();
    for (const replica of replicas) await passes(replica, '/readyz');
    await registry.servers('pay', 'v1', 1);
  });

  await t.test('the proxy fails over reads and writes when its replica is killed', async () => {
    const { origin, token } = await registry.proxy();
    api = (path, json) =>
      request(`${origin}/api/v1/${path}`, { json, headers: { authorization: `Bearer ${token}` } });
    const used = () => until('a session', async () => (await api('session')).body.replica_id);
    const first = replicas[(await used()) - 1];
    await first.kill();
    assert.notEqual(await used(), first.id);
    const change = { force: true, request_id: 'once' };
    await until(
      'the change',
      async () => (await api('services/pay/instances/v1-1/drain', change)).status === 200,
    );
    assert.equal((await registry.cli('status', 'pay')).instances[0].drained_by_operator, true);
    survivor = replicas.find((replica) => replica !== first);
  });

  await t.test('a replica without quorum stays ready and marks its data as stale', async () => {
    await Promise.all(
      replicas.filter((replica) => replica !== survivor).map((replica) => replica.kill()),
    );
    await until('old data', async () => (await api('services/pay')).body.possibly_stale);
    assert.equal(await probe(survivor, '/readyz'), 200);
  });

  await t.test('a restarted replica is not ready until it catches up', async () => {
    await survivor.kill();
    await survivor.launch();
    await passes(survivor, '/livez');
    const reader = tlsOptions(registry, await registry.certificate('reader/ann'));
    const metrics = async () => (await request(`${survivor.url}/metrics`, reader)).body;
    await until('a member', async () => (await metrics()).includes('\ntrimtab_caught_up 0\n'));
    assert.equal(await probe(survivor, '/readyz'), 503);
    await replicas.find((replica) => replica !== survivor).launch();
    await passes(survivor, '/readyz');
  });
});
