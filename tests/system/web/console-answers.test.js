// Tests troubleshooting features: readiness reasons, dependencies, sorting and suggested actions.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { launchBrowser, live, NARROW, openPage } from './browser.js';
import { BINARY, Registry, until, unusedAddresses } from './processes.js';

let registry, browser, origin;

// cart v7 calls pay but never opens its port. It uses a different replica from the console.
before(async () => {
  [registry, browser] = await Promise.all([Registry.start({ replicas: 3 }), launchBrowser()]);
  origin = registry.replicas[0].url;
  await Promise.all([
    registry.servers('pay', 'v1', 3),
    registry.servers('cart', 'v6', 1),
    registry.servers('mail', 'v1', 2),
  ]);
  const [address] = await unusedAddresses(1);
  registry.spawn(BINARY, [
    'run',
    '--endpoints',
    registry.replicas[1].address,
    '--service',
    'cart',
    '--group',
    'v7',
    '--id',
    'slow',
    '--address',
    address,
    '--start-timeout',
    '1h',
    '--',
    BINARY,
    'demo',
    'caller',
    'pay',
    '--rate',
    '1',
  ]);
});
after(() => Promise.all([browser?.close(), registry?.stop()]));

test('an unready instance shows the reason and duration', async (t) => {
  const page = await openPage(t, browser, `${origin}/services/cart`);
  await page
    .getByRole('row', { name: 'slow' })
    .getByText(/Not ready since .* ago: .*refused/)
    .waitFor();
  const status = registry.background('status', 'cart', '--timeout', '1m');
  await status.ended;
  assert.match(status.stdout, /not ready: slow of v7, for .*refused/s);
});

test('a dependency appears on both service pages', async (t) => {
  const page = await openPage(t, browser, `${origin}/services/pay?tab=dependencies`);
  await page
    .getByRole('table', { name: 'Inbound' })
    .getByRole('row', { name: /^cart v7 [\d.]+\/s 0%/ })
    .getByRole('link')
    .click();
  await page
    .getByRole('table', { name: 'Outbound' })
    .getByRole('row', { name: /^pay v7 [\d.]+\/s 0%/ })
    .waitFor();
  assert.equal(await page.getByRole('table', { name: 'Inbound' }).count(), 0);
});

test('the map draws dependencies and can focus on one service', async (t) => {
  const page = await openPage(t, browser, `${origin}/map`);
  await page.getByTitle(/^cart calls pay: /).waitFor();
  const box = (name) => page.getByRole('link', { name }).boundingBox();
  assert.ok((await box('cart')).x < (await box('pay')).x);
  await page.getByRole('link', { name: 'mail' }).waitFor();
  await page.getByRole('searchbox').fill('pay');
  await page.getByRole('link', { name: 'mail' }).waitFor({ state: 'detached' });
  await page.getByRole('link', { name: 'cart' }).waitFor();
});

test('clicking a heading sorts the table and persists the order in the URL', async (t) => {
  const page = await openPage(t, browser, origin);
  const shows = (name, order) =>
    until(
      order,
      async () =>
        (await page.getByRole('table', { name }).getByRole('rowheader').allTextContents()).join(
          ' ',
        ) === order,
    );
  await shows('Services', 'cart mail pay');
  await page.getByRole('button', { name: 'Ready' }).click();
  await shows('Services', 'pay mail cart');
  await page.reload();
  await shows('Services', 'pay mail cart');
  await page.goto(`${origin}/services/pay`);
  await page.getByRole('button', { name: 'Instance', exact: true }).dblclick();
  await shows('Instances', 'v1-3 v1-2 v1-1');
  await page.setViewportSize(NARROW);
  await page.goto(origin);
  await page.getByRole('button', { name: 'Ready' }).click();
  await shows('Services', 'pay mail cart');
});

test('a rejected change offers a button for each suggested action', async (t) => {
  await registry.servers('mail', 'v2', 2);
  await registry.cli('rollout', 'start', 'mail', 'v2', '--step-time', '1h', '--no-wait');
  const page = await openPage(t, browser, origin);
  await live(page);
  await page.evaluate(async () => {
    const paths = ['/assets/actions.js', '/assets/dialog.js', '/assets/dom.js'];
    const [{ switchTo }, { actionButton }, { patch }] = await Promise.all(
      paths.map((path) => import(path)),
    );
    patch(
      document.body.appendChild(document.createElement('aside')),
      actionButton(switchTo('mail', 'v2')),
    );
  });
  await page.getByRole('button', { name: 'Switch to v2' }).click();
  const dialog = page.getByRole('dialog');
  await dialog.getByRole('button', { name: 'Promote rollout of mail v2' }).waitFor();
  await dialog.getByRole('button', { name: 'Roll back mail v2' }).click();
  await dialog.getByRole('button', { name: 'Roll back mail v2', disabled: false }).click();
  await page.getByText('Change applied.').waitFor();
  assert.equal((await registry.cli('rollout', 'status', 'mail')).rollout.state, 'rolled_back');
});

test('the root cause is listed before the services it affects', async (t) => {
  const shop = await Registry.start();
  t.after(() => shop.stop());
  await shop.servers('stock', 'v3', 1);
  await Promise.all([
    shop.servers('stock', 'v4', 1, '--fail', '70%'),
    shop.servers('cart', 'v1', 1, '--calls', 'stock'),
  ]);
  await shop.servers('a-front', 'v1', 1, '--calls', 'cart');
  await shop.caller('a-front', '--rate', '30');
  // A rollback is only suggested if the old release is known to have done better.
  await until('requests to v3', async () => {
    const { groups } = await shop.cli('status', 'stock');
    return groups.some((group) => group.name === 'v3' && group.requests > 50);
  });
  await shop.cli('switch', 'stock', 'v4');
  const page = await openPage(t, browser, shop.replicas[0].url);
  const front = page.getByRole('article', { name: 'a-front' });
  await front.getByText(/likely caused by stock/).waitFor();
  await front.getByText('Affected').waitFor();
  const stock = page.getByRole('article', { name: 'stock' });
  await stock.getByText(/stock changed to v4 100%, in a switch/).waitFor();
  assert.equal(await page.getByRole('article').first().getAttribute('aria-label'), 'stock');
  assert.equal(await front.getByRole('button').count(), 0);
  await page
    .getByRole('table', { name: 'Changes' })
    .getByRole('row', { name: /^stock Switch/ })
    .waitFor();
  await stock.getByRole('button', { name: /Roll back.*v4/ }).click();
  await page.getByRole('dialog').getByText(/stock/).first().waitFor();
});
