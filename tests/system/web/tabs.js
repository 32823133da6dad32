// Opens background tabs over the DevTools protocol, since Playwright keeps every page visible.

import { spawn } from 'node:child_process';
import { once } from 'node:events';

const FLAGS = [
  '--headless',
  '--no-sandbox',
  '--no-proxy-server',
  '--disable-background-networking',
  '--disable-gpu',
];

export class Window {
  #child;
  #waiting = new Map();
  #lastId = 0;

  /** The browser exits when its pipe closes, so it never outlives the test. */
  constructor(profile) {
    const args = [...FLAGS, '--remote-debugging-pipe', `--user-data-dir=${profile}`, 'about:blank'];
    this.#child = spawn('chromium', args, {
      stdio: ['ignore', 'ignore', 'ignore', 'pipe', 'pipe'],
    });
    let rest = '';
    this.#child.stdio[4].setEncoding('utf8').on('data', (text) => {
      const messages = (rest + text).split('\0');
      rest = messages.pop();
      for (const message of messages.map((json) => JSON.parse(json)))
        this.#waiting.get(message.id)?.(message);
    });
  }

  /** Opens a foreground tab. */
  async open(url) {
    const { targetId } = await this.#send('Target.createTarget', { url });
    const { sessionId } = await this.#send('Target.attachToTarget', { targetId, flatten: true });
    return {
      show: () => this.#send('Target.activateTarget', { targetId }),
      evaluate: async (expression) =>
        (await this.#send('Runtime.evaluate', { expression }, sessionId)).result.value,
    };
  }

  async close() {
    this.#send('Browser.close');
    await once(this.#child, 'exit');
  }

  async #send(method, params, sessionId) {
    const id = ++this.#lastId;
    this.#child.stdio[3].write(`${JSON.stringify({ id, method, params, sessionId })}\0`);
    const { result, error } = await new Promise((resolve) => this.#waiting.set(id, resolve));
    if (error) throw new Error(`${method}: ${error.message}`);
    return result;
  }
}
