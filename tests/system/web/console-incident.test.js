// Tests what the service page says while a release fails after the switch.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { launchBrowser, live, openPage } from './browser.js';
import { Registry, until } from './processes.js';

let registry, browser, origin;

before(async () => {
  [registry, browser] = await Promise.all([Registry.start(), launchBrowser()]);
  origin = registry.replicas[0].url;
});
after(() => Promise.all([browser?.close(), registry?.stop()]));

/** Switches to the widest common font, which is the default on many Linux desktops. */
const useWideFont = (page) =>
  page.evaluate(() => document.body.style.setProperty('font-family', 'DejaVu Sans'));

test('a bake that fails after the switch is explained', async (t) => {
  await registry.servers('shop', 'v1', 3);
  await registry.servers('shop', 'v2', 3, '--fail', '60%');
  await registry.cli('switch', 'shop', 'v2');
  const page = await openPage(t, browser, `${origin}/services/shop?range=1h`);
  await useWideFont(page);
  const card = page.getByRole('region', { name: 'Bake' });
  const traffic = page.getByRole('region', { name: 'Traffic' });

  await t.test('every error rate says which period it covers', async () => {
    const overall = page.getByText('Error rate, last 10 s');
    await overall.waitFor();
    const caller = await registry.caller('shop', '--rate', '200');
    t.after(() => caller.kill());

    await page.getByText(/requests to shop failed \(last 10 s\)/).waitFor();
    assert.equal(await overall.count(), 0, 'the alarm already states it');
    await traffic.getByText('Observed in the last 10 s').waitFor();
    await page.getByText(/^Error rate \d+ s average$/).waitFor();
  });

  await t.test('traffic rows line up, although their buttons differ', async () => {
    const edges = (name) =>
      traffic
        .getByRole('listitem', { name })
        .locator('dd')
        .evaluateAll((cells) => cells.map((cell) => cell.getBoundingClientRect().right));
    const proxy = await registry.proxy();
    await page.goto(`${proxy.origin}/services/shop?range=1h&token=${proxy.token}`);
    await traffic.getByRole('button', { name: 'Roll back' }).waitFor();
    await useWideFont(page);
    await until('equal columns', async () => `${await edges('v1')}` === `${await edges('v2')}`);
    assert.equal((await edges('v1')).length, 7);
  });

  registry.background('bake', 'shop', 'v2', '--for', '1h');

  await t.test('the bake shows the weights instead of steps that it never took', async () => {
    await card.getByText('v2 100%').waitFor();
    assert.equal(await card.getByRole('list', { name: 'Steps' }).count(), 0);
  });

  await t.test('the first line says what happens next', async () => {
    await card.getByText('stepped back from 100%').waitFor();
    const firstLine = await card.getByRole('paragraph').first().textContent();
    assert.match(firstLine, /traffic (moves|may move) back to v1|v2 may be rolled back/i);
  });

  await t.test('the charts label the switch and the step back', async () => {
    const label = page.getByRole('slider').getByText(/v2 100% → (90%|…)/);
    assert.doesNotMatch(await label.textContent(), /progressing|Rollback|v1/);
    assert.ok(await label.evaluate((element) => element.scrollWidth <= element.clientWidth));
  });

  await t.test('signal details give their period, and headings stay on one line', async () => {
    await card.getByText('Signal details').click();
    await card.getByText(/^Measured while v2 had \d+% of traffic/).waitFor();
    const lines = await card.getByRole('columnheader', { name: 'Baseline' }).evaluate((heading) => {
      const range = document.createRange();
      range.selectNodeContents(heading);
      return range.getClientRects().length;
    });
    assert.equal(lines, 1);
  });
});

test('the outlook only promises what the rollout can do', async (t) => {
  const page = await openPage(t, browser, origin);
  await live(page);
  const outlook = ({ service = 'inconclusive', problem = '', plan, ...fields }) =>
    page.evaluate(
      async (rollout) => (await import('/assets/rollout.js')).outlook(rollout)?.join(' '),
      {
        state: 'progressing',
        cause: 'service_worse',
        step: 5,
        stepped_back_from_basis_points: null,
        plan: { step_time_ms: 60_000, ...plan },
        targets: [
          {
            canary: 'v2',
            controls: ['v1'],
            analysis: {
              control_problem: problem,
              signals: [service, 'pass'].map((verdict) => ({
                name: 'service',
                verdict,
                metrics: [],
              })),
            },
          },
        ],
        ...fields,
      },
    );

  const steppedBack = { step: 4, stepped_back_from_basis_points: 10_000 };
  for (const [rollout, expected] of [
    [{}, /^Traffic starts moving back to v1 within about 60 s if this continues/],
    [{ plan: { step_time_ms: 1000 } }, /within about 12 s/],
    [{ service: 'fail' }, /^Traffic starts moving back to v1 if this continues and v1 can take/],
    [steppedBack, /^More traffic moves back to v1 within about 2 min/],
    [{ ...steppedBack, step: 0 }, /^v2 may be rolled back if it's at fault/],
    [{ ...steppedBack, step: 0, service: 'fail' }, /^Stepping back hasn't fixed the service/],
    [{ ...steppedBack, service: 'pass' }, /^v2 regains traffic if/],
    [{ ...steppedBack, service: 'pass', cause: 'analysis' }, /^Traffic may move back to v1 if/],
    [{ plan: { report_only: true } }, /^No automatic rollback because --report-only/],
    [{ problem: 'v1 is failing' }, /^No automatic rollback while v1 is doing worse/],
    [{ state: 'held' }, /^Waiting for you to roll back or promote/],
    [{ state: 'held', ...steppedBack, step: 0, service: 'fail' }, /rolling back may not fix it/],
    [{ state: 'held', cause: 'analysis', service: 'pass' }, /^Can't tell whether v2 is healthy/],
    [{ state: 'held', problem: 'v1 is failing' }, /but v1 is doing worse than v2$/],
    [{ state: 'paused' }, /^Paused until you resume .* v2 can still be rolled back/],
    [{ state: 'completed', can_step_back: true, service: 'pass' }, /^Traffic starts moving back/],
  ])
    assert.match(await outlook(rollout), expected);

  assert.equal(await outlook({ cause: 'none', service: 'pass' }), undefined);
  assert.equal(await outlook({ state: 'rolled_back', service: 'fail' }), undefined);
});
