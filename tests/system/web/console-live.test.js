// Tests live updates and stale data warnings. See ./measure for timings.

import assert from 'node:assert/strict';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { launchBrowser, live, openPage } from './browser.js';
import { Registry, until, WAIT_TIMEOUT_MS } from './processes.js';
import { Window } from './tabs.js';

let browser;

before(async () => (browser = await launchBrowser()));
after(() => browser?.close());

async function start(t, options) {
  const registry = await Registry.start(options);
  t.after(() => registry.stop());
  return registry;
}

const warning = (page, text) => page.getByRole('alert').getByText(text);

test('live updates preserve focus, input, selection and scroll position', async (t) => {
  const registry = await start(t);
  const page = await openPage(t, browser, registry.replicas[0].url, {
    viewport: { width: 1280, height: 400 },
  });
  await page.getByText('No services yet').waitFor();
  await page.goto(`${registry.replicas[0].url}/services/pay`);
  await page.getByText('Service not found').waitFor();
  await registry.servers('pay', 'v1', 2);
  await registry.servers('pay', 'v2', 2);
  const filter = page.getByRole('searchbox');
  await filter.fill('v2-');
  await until('the filtered rows', async () => (await page.getByRole('rowheader').count()) === 2);
  await filter.evaluate((input) => input.setSelectionRange(0, 2));
  const state = () =>
    page.evaluate(() => {
      const { value, selectionStart, selectionEnd } = document.activeElement;
      return { value, selectionStart, selectionEnd, isScrolled: scrollY > 100 };
    });
  const expected = { value: 'v2-', selectionStart: 0, selectionEnd: 2, isScrolled: true };
  assert.deepEqual(await state(), expected);

  await registry.cli('shift', 'pay', 'v1=63', 'v2=37');
  await page.getByRole('listitem', { name: 'v2' }).getByText('37%').waitFor();
  assert.deepEqual(await state(), expected);
});

test('the page warns about stale data and recovers', async (t) => {
  const registry = await start(t);
  const [replica] = registry.replicas;
  const page = await openPage(t, browser, 'about:blank');
  await page.clock.install();
  await page.goto((await registry.proxy()).url);
  await live(page);

  await t.test('when the replica hangs', async () => {
    await replica.freeze();
    await warning(page, 'Data is stale.').waitFor();
    await replica.thaw();
    await live(page);
  });

  await t.test(
    'within 5 s when the replica dies, and after the proxy has refused streams',
    async () => {
      // Control the page's clock so that machine speed doesn't matter.
      await page.clock.pauseAt((await page.evaluate(() => Date.now())) + WAIT_TIMEOUT_MS);
      await until('current data', async () => {
        await page.clock.runFor(200);
        return (await page.getByRole('alert').textContent()) === '';
      });
      const ended = new Promise((resolve) => {
        const onEnd = (request) => request.url().includes('/events') && resolve();
        page.on('requestfailed', onEnd).on('requestfinished', onEnd);
      });
      await replica.kill();
      // Wait for in-flight events, which would otherwise arrive after the clock advances.
      await ended;
      await page.clock.runFor(5000);
      assert.match(await page.getByRole('alert').textContent(), /Data is stale/);

      const refused = page.waitForResponse(
        (response) => response.url().includes('/events') && !response.ok(),
      );
      await page.clock.resume();
      await refused;
      await replica.start();
      await registry.servers('pay', 'v1', 1);
      await page.getByRole('link', { name: 'pay' }).waitFor();
      await live(page);
    },
  );
});

test('the proxy fails over, and the page warns when there is no leader', async (t) => {
  const registry = await start(t, { replicas: 3 });
  const proxy = await registry.proxy();
  const page = await openPage(t, browser, `${proxy.origin}/cluster?token=${proxy.token}`);
  const summary = await page.getByText('can reach 3 of 3 replicas').textContent();
  const first = registry.replicas[summary.match(/\d/)[0] - 1];
  await first.kill();
  await page.getByText('can reach 2 of 3 replicas').waitFor();
  await page
    .getByRole('region', { name: `Replica ${first.id}` })
    .getByText('Down', { exact: true })
    .waitFor();
  await page.getByRole('link', { name: 'Services' }).click();
  await page.getByRole('link', { name: /Cluster.*alarm/ }).waitFor();

  await registry.replicas.find((replica) => replica !== first).kill();
  await warning(page, 'The replica has no leader').waitFor();
});

test('eight tabs can load, and a background tab resumes updating when shown', async (t) => {
  const registry = await start(t);
  const window = new Window(join(registry.directory, 'profile'));
  try {
    const shows = (tab, text) =>
      until(text, async () => (await tab.evaluate('document.body.textContent')).includes(text));
    const tabs = [];
    while (tabs.length < 8) {
      tabs.push(await window.open(registry.replicas[0].url));
      await shows(tabs.at(-1), 'No services yet');
    }
    await registry.servers('pay', 'v1', 1);
    await tabs[0].show();
    await shows(tabs[0], 'pay');
  } finally {
    await window.close();
  }
});
