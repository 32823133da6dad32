// Tests what the service page says while a release fails after the switch.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { launchBrowser, openPage } from './browser.js';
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

  await t.test('the card starts with the problem, and says what happens next', async () => {
    await card.getByText('stepped back from 100%').waitFor();
    await card.getByRole('paragraph').first().getByText('v2 is doing worse than v1').waitFor();
    await card.getByText(/v2 has \d+% of traffic, and v1 has \d+%/).waitFor();
    await card.getByText(/will step back to|will be rolled back/).waitFor();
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
