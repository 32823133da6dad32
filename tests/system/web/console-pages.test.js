// Tests rendering: untrusted text, charts, accessibility, narrow screens and large registries.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { launchBrowser, live, NARROW, openPage, WIDE } from './browser.js';
import { registerServices } from './many-services.js';
import { requirePackage } from './packages.js';
import { Registry, until } from './processes.js';

/** Contains no spaces, because the registry replaces them in names. */
const HTML = '<img/src="x"/onerror=alert(1)>';
const LONG_NAME = 'a-service-with-the-longest-name-that-the-registry-accepts-at-63';

let registry, browser, origin, caller;

// `pay` has traffic and an alarm. The other service has a rollout.
before(async () => {
  [registry, browser] = await Promise.all([Registry.start(), launchBrowser()]);
  origin = registry.replicas[0].url;
  const longGroup = `v2-${'0123456789'.repeat(5)}`;
  await Promise.all([registry.servers('pay', 'v1', 2), registry.servers(LONG_NAME, 'v1', 1)]);
  await Promise.all([
    registry.servers('pay', 'v2', 2, '--fail', '50%'),
    registry.servers(LONG_NAME, longGroup, 1),
  ]);
  await registry.cli('canary', 'pay', 'v2', '--share', '50%', '--reason', HTML, '--actor', HTML);
  await registry.cli(
    'rollout',
    'start',
    LONG_NAME,
    longGroup,
    '--step-time',
    '1h',
    '--reason',
    HTML,
    '--no-wait',
  );
  registry.background(
    'register',
    'pay',
    'v3',
    '127.0.0.1:9',
    '--check=none',
    '--metadata',
    `note=${HTML}`,
  );
  await registry.cli('wait', 'pay', 'v3');
  caller = await registry.caller('pay', '--name', HTML);
});
after(() => Promise.all([browser?.close(), registry?.stop()]));

test('HTML in names, reasons and metadata appears as text', async (t) => {
  const page = await openPage(t, browser, `${origin}/services/pay`);
  const shows = async (text) => {
    await page.getByRole('main').getByText(text).first().waitFor();
    assert.equal(await page.locator('main img').count(), 0);
  };
  await shows(`note=${HTML}`);
  await page.getByRole('tab', { name: 'History' }).click();
  await shows(`by ${HTML}: ${HTML}`);
  await page.getByRole('tab', { name: 'Callers' }).click();
  await page.getByRole('rowheader', { name: HTML }).waitFor();
  await shows(HTML);
  await page.goto(`${origin}/services/${encodeURIComponent(HTML)}`);
  await shows(HTML);
});

test('the content security policy blocks inline scripts, markup from strings, and other hosts', async (t) => {
  const page = await openPage(t, browser, origin);
  await live(page);
  const loaded = await page.evaluate(() =>
    performance.getEntriesByType('resource').map(({ name }) => name),
  );
  assert.deepEqual([...new Set(loaded.map((url) => new URL(url).origin))], [origin]);
  await page.evaluate(() => {
    window.blocked = new Set();
    document.addEventListener('securitypolicyviolation', (event) =>
      window.blocked.add(event.effectiveDirective),
    );
    const policy = trustedTypes.createPolicy('test', { createScript: (text) => text });
    const script = Object.assign(document.createElement('script'), {
      text: policy.createScript('window.ran = true'),
    });
    document.body.append(script, Object.assign(new Image(), { src: 'http://localhost:9/' }));
    fetch('http://localhost:9/').catch(() => {});
    Promise.resolve()
      .then(() => (document.body.innerHTML = '<b>markup</b>'))
      .catch(() => {});
  });
  const blocked = () => page.evaluate(() => [...window.blocked].sort());
  await until('four violations', async () => (await blocked()).length >= 4);
  assert.deepEqual(await blocked(), [
    'connect-src',
    'img-src',
    'require-trusted-types-for',
    'script-src-elem',
  ]);
  assert.equal(await page.evaluate(() => window.ran), undefined);
});

test('charts show per-group error rates and support keyboard navigation', async (t) => {
  const page = await openPage(t, browser, `${origin}/services/pay?range=1h`);
  const charts = page.getByRole('slider');
  const values = () => charts.getAttribute('aria-valuetext');
  const expected = /v1: [\d.]+\/s, 0% errors.*v2: [\d.]+\/s, [3-6]\d(\.\d)?% errors/;
  await until('the values', async () => expected.test(await values()));
  await charts.getByText('No data').first().waitFor();
  await page.getByRole('button', { name: 'Auto' }).click();
  await until('two samples', async () => (await charts.getAttribute('aria-valuemax')) > 0);
  await charts.press('Home');
  await until('the first sample', async () => (await charts.getAttribute('aria-valuenow')) === '0');
});

test('pages pass axe in both themes and do not overflow at 390 px', async (t) => {
  const page = await openPage(t, browser, origin);
  const axe = requirePackage('axe-core').source;
  const check = async (name, ready, scope = 'html') => {
    await ready.waitFor();
    await live(page);
    if (await page.evaluate(() => !window.axe)) await page.evaluate(axe);
    for (const [colorScheme, viewport] of [
      ['light', WIDE],
      ['dark', NARROW],
    ]) {
      await Promise.all([page.emulateMedia({ colorScheme }), page.setViewportSize(viewport)]);
      const violations = await page.evaluate(async (scope) => {
        const { violations } = await window.axe.run(scope, { resultTypes: ['violations'] });
        return violations.flatMap(({ id, nodes }) =>
          nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`),
        );
      }, scope);
      assert.deepEqual(violations, [], `${name}, ${colorScheme}`);
    }
    const isTooWide = (element) => element.scrollWidth > element.clientWidth;
    for (const box of ['html', 'dialog'])
      assert.ok(!(await page.locator(box).evaluate(isTooWide)), `${name}: ${box}`);
  };

  await check('overview', page.getByRole('button', { name: 'Roll back v2', exact: true }));
  await page.getByRole('button', { name: 'Roll back v2', exact: true }).click();
  await check('dialog', page.getByRole('dialog').getByText('After'), 'dialog');
  await page.goto(`${origin}/services/pay`);
  await check('service', page.getByRole('slider'));
  for (const [tab, text] of [
    ['Callers', 'Rust client'],
    ['Dependencies', 'Unidentified'],
    ['History', 'Created'],
    ['Policy', 'Load balancing'],
  ]) {
    await page.getByRole('tab', { name: tab }).click();
    await check(tab, page.getByRole('tabpanel').getByText(text), '[role=tabpanel]');
  }
  await page.goto(`${origin}/services/${LONG_NAME}`);
  await check('rollout', page.getByRole('button', { name: 'Pause' }));
  await page.goto(`${origin}/map`);
  await check('map', page.getByRole('link', { name: 'pay' }));
  await page.goto(`${origin}/cluster`);
  await check('cluster', page.getByRole('heading', { name: 'Replica 1 is the leader' }));
});

test('an unhealthy service is listed first among 5,000', async (t) => {
  const large = await Registry.start();
  t.after(() => large.stop());
  await caller.kill();
  await registerServices(large.replicas[0], 5000);
  await large.servers('zoo', 'v1', 1, '--fail', '100%');
  await large.caller('zoo', '--rate', '50');
  const page = await openPage(t, browser, large.replicas[0].url);
  await page.getByRole('heading', { name: '1 of 5,001 services needs attention' }).waitFor();
  const names = () => page.getByRole('main').getByRole('link').allTextContents();
  assert.deepEqual((await names()).slice(0, 2), ['zoo', 'service-0000']);
  assert.equal((await names()).length, 50);

  await page.getByRole('button', { name: 'Next' }).click();
  await until('the second page', async () => (await names())[0] === 'service-0049');
  await page.keyboard.type('/e-4321');
  await until('the result of the search', async () => `${await names()}` === 'service-4321');
  assert.equal(new URL(page.url()).search, '?search=e-4321');
});
