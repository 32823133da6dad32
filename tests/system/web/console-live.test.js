// Checks that pages follow the registry, and say when they do not. ./measure has the times.

import assert from 'node:assert/strict';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { launchBrowser, live, openPage } from './browser.js';
import { WAIT_TIMEOUT_MS, Registry, until } from './processes.js';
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

test('a shift appears, and leaves focus, input, selection and scroll position alone', async (t) => {
  const registry = await start(t);
  const page = await openPage(t, browser, registry.replicas[0].url, { viewport: { width: 1280, height: 400 } });
  await page.getByText('No services yet').waitFor();
  await page.goto(`${registry.replicas[0].url}/services/pay`);
  await page.getByText('No such service').waitFor();
  await registry.servers('pay', 'v1', 2);
  await registry.servers('pay', 'v2', 2);
  const filter = page.getByRole('searchbox');
  await filter.fill('v2-');
  await until('the filtered rows', async () => (await page.getByRole('rowheader').count()) === 2);
  await filter.evaluate((input) => input.setSelectionRange(0, 2));
  const state = () => page.evaluate(() => {
    const { value, selectionStart, selectionEnd } = document.activeElement;
    return { value, selectionStart, selectionEnd, isScrolled: scrollY > 100 };
  });
  const expected = { value: 'v2-', selectionStart: 0, selectionEnd: 2, isScrolled: true };
  assert.deepEqual(await state(), expected);

  await registry.cli('shift', 'pay', 'v1=63', 'v2=37');
  await page.getByRole('listitem', { name: 'v2' }).getByText('37%').waitFor();
  assert.deepEqual(await state(), expected);
});

test('the page says that its data is old, and recovers', async (t) => {
  const registry = await start(t);
  const [replica] = registry.replicas;
  const page = await openPage(t, browser, 'about:blank');
  await page.clock.install();
  await page.goto((await registry.proxy()).url);
  await live(page);

  await t.test('when the replica hangs', async () => {
    await replica.freeze();
    await warning(page, 'This data is old.').waitFor();
    await replica.thaw();
    await live(page);
  });

  await t.test('within 5 s when the replica dies, and after the proxy has refused streams', async () => {
    // The test moves the clock of the page, so the speed of the machine does not matter.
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
    // An event that is still on its way would arrive at a later time of that clock.
    await ended;
    await page.clock.runFor(5000);
    assert.match(await page.getByRole('alert').textContent(), /This data is old/);

    const refused = page.waitForResponse((response) => response.url().includes('/events') && !response.ok());
    await page.clock.resume();
    await refused;
    await replica.start();
    await registry.servers('pay', 'v1', 1);
    await page.getByRole('link', { name: 'pay' }).waitFor();
    await live(page);
  });
});

test('the proxy changes to another replica, and the page says when there is no leader', async (t) => {
  const registry = await start(t, { replicas: 3 });
  const proxy = await registry.proxy();
  const page = await openPage(t, browser, `${proxy.origin}/cluster?token=${proxy.token}`);
  const summary = await page.getByText('reaches 3 of 3 replicas').textContent();
  const first = registry.replicas[summary.match(/\d/)[0] - 1];
  await first.kill();
  await page.getByText('reaches 2 of 3 replicas').waitFor();
  await page.getByRole('region', { name: `Replica ${first.id}` }).getByText('Down', { exact: true }).waitFor();
  await page.getByRole('link', { name: 'Services' }).click();
  await page.getByRole('link', { name: /Cluster.*alarm/ }).waitFor();

  await registry.replicas.find((replica) => replica !== first).kill();
  await warning(page, 'The replica has no leader').waitFor();
});

test('the eighth tab loads, and a tab is live again when it is shown', async (t) => {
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
