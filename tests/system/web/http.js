// An HTTP client that, unlike `fetch`, supports arbitrary headers and client certificates.

import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import http from 'node:http';
import https from 'node:https';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { text } from 'node:stream/consumers';
import { WAIT_TIMEOUT_MS } from './processes.js';

/** Returns client TLS options using the certificate in `directory`, or none if it's omitted. */
export function tlsOptions(registry, directory, { keepAlive = false } = {}) {
  const ca = readFileSync(join(registry.directory, 'certs/operator-ann/ca.crt'));
  const read = (name) => directory && readFileSync(join(directory, name));
  // Without `servername`, Node would verify the certificate against the Host header.
  return {
    agent: new https.Agent({
      ca,
      cert: read('tls.crt'),
      key: read('tls.key'),
      servername: '',
      keepAlive,
    }),
  };
}

/** Resolves once the response headers arrive. Passing `json` makes the request a POST. */
export async function open(url, { json, headers, ...options } = {}) {
  const sent = (url.startsWith('https:') ? https : http).request(url, {
    method: json ? 'POST' : 'GET',
    headers: { ...(json && { 'content-type': 'application/json' }), ...headers },
    agent: false,
    signal: AbortSignal.timeout(WAIT_TIMEOUT_MS),
    ...options,
  });
  const [response] = await once(sent.end(json && JSON.stringify(json)), 'response');
  return response;
}

/** Returns the whole response. `body` is parsed if it is JSON. */
export async function request(url, options) {
  const response = await open(url, options);
  const { statusCode: status, headers } = response;
  const body = await text(response);
  return {
    status,
    headers,
    body: headers['content-type'] === 'application/json' ? JSON.parse(body) : body,
  };
}

/** Opens an event stream and returns a function that waits for the next matching event. */
export async function events(test, url) {
  const response = await open(url);
  const reader = createInterface(response);
  const lines = reader[Symbol.asyncIterator]();
  test.after(() => response.destroy());
  reader.on('error', () => reader.close());
  return async (wanted, matches = () => true) => {
    for (let name; ; ) {
      const { value: line, done } = await lines.next();
      if (done) throw new Error(`${url} ended before the event ${wanted}`);
      if (line.startsWith('event: ')) name = line.slice(7);
      const data = line.startsWith('data: ') && JSON.parse(line.slice(6));
      if (data && name === wanted && matches(data)) return data;
    }
  };
}
