// Playwright helpers that use the `chromium` on PATH.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { requirePackage } from './packages.js';
import { WAIT_TIMEOUT_MS } from './processes.js';

export const WIDE = { width: 1280, height: 900 };
export const NARROW = { width: 390, height: 844 };

export function launchBrowser() {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium'], {
    encoding: 'utf8',
  }).trim();
  const { chromium } = requirePackage('playwright-core');
  return chromium.launch({ executablePath, args: ['--no-proxy-server', '--disable-gpu'] });
}

/** Opens a page in an isolated context. Uncaught page exceptions fail the test. */
export async function openPage(test, browser, url, options = {}) {
  const context = await browser.newContext({ viewport: WIDE, ...options });
  context.setDefaultTimeout(WAIT_TIMEOUT_MS);
  const exceptions = [];
  context.on('weberror', (event) => exceptions.push(event.error().stack));
  test.after(async () => {
    await context.close();
    assert.deepEqual(exceptions, []);
  });
  const page = await context.newPage();
  await page.goto(url);
  return page;
}

/** Waits until the page has current data. */
export function live(page) {
  return page.getByRole('banner').getByText('Live', { exact: true }).waitFor();
}
