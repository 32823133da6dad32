// Runs the shell examples in docs/guides/http-api.md verbatim, using curl over TLS.

import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, before, describe, test } from 'node:test';
import { ROOT } from './packages.js';
import { Registry, until } from './processes.js';

const page = readFileSync(`${ROOT}docs/guides/http-api.md`, 'utf8');
const [functions, ship, ...examples] = [...page.matchAll(/^```sh\n(.*?)^```$/gms)].map(
  ([, block]) => block,
);
const OPERATOR = /\/operator\/deploy$/;

describe('the examples of the page', { concurrency: true }, () => {
  let registry, certificate;

  before(async () => {
    registry = await Registry.start({ tls: true, flags: ['--audit-log', 'audit.json'] });
    certificate = await registry.certificate('operator/deploy');
    writeFileSync(join(registry.directory, 'api.sh'), functions);
    writeFileSync(join(registry.directory, 'ship'), ship);
  });
  after(() => registry?.stop());

  /** Runs `sh`, checks its exit code, and returns its output. */
  async function sh(code, ...args) {
    const variables = [
      `REGISTRY=${registry.replicas[0].url}`,
      `TRIMTAB_TLS=${certificate}`,
      'no_proxy=*',
    ];
    const program = registry.spawn('env', [...variables, 'sh', ...args]);
    await until('the end of the script', () => program.child.exitCode !== null);
    await program.ended;
    assert.equal(program.child.exitCode, code, program.stdout + program.stderr);
    return program;
  }

  async function twoReleases(service, ...faults) {
    await registry.servers(service, 'v41', 3);
    await registry.servers(service, 'v42', 3, ...faults);
  }

  function runShip(code, service, plan) {
    const steps = { steps_basis_points: [5000], step_time_ms: 1000, bake_ms: 1000 };
    return sh(code, 'ship', service, 'v42', '3', JSON.stringify({ ...steps, ...plan }));
  }

  async function outcome(service) {
    const { route, groups } = await registry.cli('status', service);
    return {
      weights: route.weights,
      oldReady: groups.find(({ name }) => name === 'v41')?.ready ?? 0,
    };
  }

  test('a healthy release ships, with the identity recorded in history and the audit log', async () => {
    await twoReleases('good');
    await runShip(0, 'good', { if_no_data: 'continue' });
    assert.deepEqual(await outcome('good'), { weights: { v42: 10_000 }, oldReady: 3 });
    assert.ok(
      (await registry.cli('rollout', 'status', 'good')).rollout.teardown_in_ms > 20 * 60_000,
    );

    await sh(
      0,
      '-euc',
      `. ./api.sh; within 50 api services/good/teardown --json '{"group": "v41", "idle_for_ms": 1000, "reason": "replaced by v42"}'`,
    );
    const teardown = (await registry.cli('history', 'good')).find(
      ({ kind }) => kind === 'teardown',
    );
    assert.match(teardown.identity, OPERATOR);
    assert.equal(teardown.reason, 'replaced by v42');
    const audited = await until('the audit line', () => {
      const lines = readFileSync(join(registry.directory, 'audit.json'), 'utf8')
        .trimEnd()
        .split('\n');
      return lines.map((line) => JSON.parse(line)).find(({ kind }) => kind === 'teardown');
    });
    assert.deepEqual([audited.service, audited.identity], ['good', teardown.identity]);
  });

  test('a failing release is rolled back', async () => {
    await twoReleases('bad', '--fail', '100%');
    await registry.caller('bad', '--rate', '100');
    await runShip(5, 'bad', { bake_ms: 3_600_000 });
    assert.deepEqual(await outcome('bad'), { weights: { v41: 10_000 }, oldReady: 3 });
  });

  test('a release without traffic is held', async () => {
    await twoReleases('idle');
    await runShip(6, 'idle');
    assert.deepEqual(await outcome('idle'), { weights: { v41: 5000, v42: 5000 }, oldReady: 3 });
  });

  test('the remaining examples work', async () => {
    await twoReleases('catalog');
    await registry.caller('catalog', '--rate', '5');
    const run = (block) => sh(0, '-euc', `. ./api.sh\n${block}`);
    let last;
    for (const block of examples) last = await run(block);
    assert.match(last.stdout, /^event: status\ndata: \{"service":"catalog"/);

    const history = await registry.cli('history', 'catalog');
    const changes = history.reverse().filter(({ actor }) => actor.startsWith('HTTP'));
    const kinds = changes.map(({ kind }) => kind);
    assert.deepEqual(kinds.slice(-6), [
      'canary',
      'shift',
      'switch',
      'rollback',
      'drain',
      'undrain',
    ]);
    for (const { identity } of changes) assert.match(identity, OPERATOR);
  });

  test('waiting for acks fails while a caller hangs', async () => {
    await twoReleases('hung');
    const caller = await registry.caller('hung', '--rate', '5');
    caller.child.kill('SIGSTOP');
    const script = `. ./api.sh; api services/hung/switch --json '{"group": "v42"}'; api services/hung/acks?wait_ms=300`;
    assert.match((await sh(1, '-ec', script)).stderr, /"wait_timeout"/);
    caller.child.kill('SIGCONT');
  });
});
