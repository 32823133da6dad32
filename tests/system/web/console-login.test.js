// Tests the configuration in docs/guides/single-sign-on.md with nginx, oauth2-proxy and an OpenID
// provider.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { launchBrowser, live, openPage } from './browser.js';
import { request, tlsOptions } from './http.js';
import { ROOT, requirePackage } from './packages.js';
import { Registry, until, unusedAddresses } from './processes.js';

const PAGE = readFileSync(join(ROOT, 'docs/guides/single-sign-on.md'), 'utf8');
const GROUPS = { ann: ['engineers', 'shop'], bob: ['payments'], eve: [] };
const FORGED = { 'trimtab-user': 'root', 'trimtab-groups': 'sre' };
const SECRET = 's'.repeat(32);

let registry, browser, provider, url, certificate;

const block = (name) => PAGE.split(` ${name}\n`)[1].split('```')[0];

async function startProvider(address, callback) {
  const { default: Provider } = await import(requirePackage.resolve('oidc-provider'));
  const [host, port] = address.split(':');
  provider = new Provider(`http://${address}`, {
    clients: [{ client_id: 'trimtab', client_secret: SECRET, redirect_uris: [callback] }],
    claims: { email: ['email'], groups: ['groups'] },
    findAccount: (_, sub) => ({
      accountId: sub,
      claims: () => ({ sub, email: `${sub}@example.com`, groups: GROUPS[sub] }),
    }),
  }).listen(port, host);
  await once(provider, 'listening');
}

before(async () => {
  const flags = [
    ...block('flags').trim().split('\n'),
    '--audit-log=audit.json',
    '--cluster-name=production-eu',
    '--console-link=Dashboard=https://charts.example/{service}',
    '--console-link=Logs=https://logs.example/{instance}',
  ];
  [registry, browser] = await Promise.all([
    Registry.start({ tls: true, flags, start: false }),
    launchBrowser(),
  ]);
  // nginx verifies the name `trimtab`, which `cert issue` adds to every replica certificate.
  await registry.certificate('replica/1', '--host', registry.replicas[0].http.split(':')[0]);
  await registry.replicas[0].start();
  const [front, oauth2, issuer] = await unusedAddresses(3);
  await startProvider(issuer, `https://${front}/oauth2/callback`);
  certificate = await registry.certificate('proxy/nginx');
  const { directory, replicas } = registry;
  const local = (name) =>
    Object.entries({
      'https://login.example.com': `http://${issuer}`,
      'https://ops.example.com': `https://${front}`,
      'listen 443': `listen ${front}`,
      '127.0.0.1:4180': oauth2,
      'replica-1:7090': replicas[0].http,
      '/etc/nginx/public': join(directory, 'certs/replica-1'),
      '/etc/nginx/trimtab': certificate,
    }).reduce((text, pair) => text.replaceAll(...pair), block(name));
  const paths = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi']
    .map((kind) => `${kind}_temp_path temp;`)
    .join('');
  writeFileSync(join(directory, 'oauth2-proxy.cfg'), local('oauth2-proxy.cfg'));
  writeFileSync(
    join(directory, 'nginx.conf'),
    `daemon off; master_process off; user root; pid pid; events {}
    http { access_log off; ${paths} ${local('trimtab.conf')} }`,
  );
  const start = (program, ...args) => registry.spawn(join(ROOT, 'target/web/login', program), args);
  const proxies = [
    start(
      'bin/oauth2-proxy',
      '--config=oauth2-proxy.cfg',
      `--client-secret=${SECRET}`,
      `--cookie-secret=${SECRET}`,
    ),
    start('sbin/nginx', '-p', directory, '-c', 'nginx.conf', '-e', 'stderr'),
  ];
  url = `https://${front}/trimtab/`;
  await until(
    'both proxies',
    async () => (await request(url, { rejectUnauthorized: false })).status === 302,
  ).catch(() => assert.fail(proxies.map(({ stderr }) => stderr).join('')));
  for (const service of ['cart', 'pay']) {
    for (const group of ['v1', 'v2']) await registry.servers(service, group, 1);
    await registry.cli('switch', service, 'v2');
  }
});
after(() => Promise.all([browser?.close(), registry?.stop(), provider?.close()]));

/** Signs in with a browser that forges operator headers on every request. */
async function logIn(t, name) {
  const page = await openPage(t, browser, 'about:blank', {
    ignoreHTTPSErrors: true,
    extraHTTPHeaders: FORGED,
  });
  await page.route(/fonts\.googleapis/, (route) => route.abort());
  await page.goto(url);
  await page.locator('[name=login]').fill(name);
  await page.locator('[name=password]').fill('any');
  for (const name of ['Sign-in', 'Continue']) await page.getByRole('button', { name }).click();
  await page.waitForURL(url);
  return page;
}

for (const [name, own, other] of [
  ['ann', 'cart', 'pay'],
  ['bob', 'pay', 'cart'],
]) {
  test(`${name} can roll back only ${own} and is recorded in its history`, async (t) => {
    const page = await logIn(t, name);
    const refused = await page.request.post(`${url}api/v1/services/${other}/rollback`, {
      data: { group: 'v2' },
    });
    assert.equal(refused.status(), 403);
    assert.match(await refused.text(), new RegExp(`can only change ${own}.*not ${other}`));

    await page
      .getByRole('table', { name: 'Services' })
      .getByRole('link', { name: own, exact: true })
      .click();
    await live(page);
    await page.getByText('production-eu').waitFor();
    assert.equal(
      await page.getByRole('link', { name: 'Dashboard' }).getAttribute('href'),
      `https://charts.example/${own}`,
    );
    await page.getByRole('button', { name: 'Roll back' }).click();
    await page.getByRole('dialog').getByRole('button', { name: 'Roll back', exact: true }).click();
    await page.getByText('Change applied.').waitFor();
    const [{ kind, identity }] = await registry.cli('history', own);
    assert.deepEqual(
      [kind, identity],
      ['rollback', `user/${name}@example.com via spiffe://trimtab/proxy/nginx`],
    );
    await until('the audit line', () =>
      readFileSync(join(registry.directory, 'audit.json'), 'utf8').includes(identity),
    );

    await page.keyboard.press('Escape');
    await page.context().clearCookies();
    await page.getByRole('button', { name: 'Redeploy' }).click();
    await page
      .getByRole('dialog')
      .getByText(/session has expired/)
      .waitFor();
  });
}

test('only a proxy can assert a user identity, and the user must have a role', async (t) => {
  await (await logIn(t, 'eve')).getByText(/user\/eve.* has no role/).waitFor();
  const session = (directory, headers) =>
    request(`${registry.replicas[0].url}/api/v1/session`, {
      ...tlsOptions(registry, directory),
      headers,
    });
  assert.equal((await session(certificate, FORGED)).body.can_write, true);
  assert.equal(
    (await session(await registry.certificate('reader/a'), FORGED)).body.can_write,
    false,
  );
  for (const user of [[], '', ['root', 'ann'], 'ann via another']) {
    assert.equal((await session(certificate, { ...FORGED, 'trimtab-user': user })).status, 403);
  }
});
