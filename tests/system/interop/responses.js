// Serves the responses in tests/vectors/response_features.json, plus streams and a huge body.
//
//   node responses.js control|canary HOST:PORT
//
// The last path segment selects the response. Requests with a `refuse` header get a 400.

const http = require('node:http');
const { Readable } = require('node:stream');
const { cases } = require('../../../tests/vectors/response_features.json');

const [release, address] = process.argv.slice(2);
const [host, port] = address.split(':');
const JSON_TYPE = { 'content-type': 'application/json' };
const randomName = () =>
  Math.random()
    .toString(36)
    .replace(/[^a-z]/g, '') || 'a';

function* gigabyte() {
  const megabyte = Buffer.alloc(1e6, '{"id":1}');
  for (let count = 0; count < 1000; count++) yield megabyte;
}

const others = {
  // These three responses never complete.
  events: (response) =>
    response.writeHead(200, { 'content-type': 'text/event-stream' }).write('data: 1\n\n'),
  stream: (response) => response.writeHead(200, JSON_TYPE).write('[{"id":1},'),
  headers: (response) => response.writeHead(200, JSON_TYPE).flushHeaders(),
  gigabyte: (response) => Readable.from(gigabyte()).pipe(response.writeHead(200, JSON_TYPE)),
  random: (response) => {
    const headers = { ...JSON_TYPE, [`x-${randomName()}`]: '1', 'set-cookie': `${randomName()}=1` };
    response.writeHead(200, headers).end(JSON.stringify({ id: 1, [randomName()]: 1 }));
  },
};

const server = http.createServer((request, response) => {
  const name = request.url.split('/').pop();
  response.setHeader('demo-release', release);
  if (request.headers.refuse) return response.writeHead(400).end();
  if (others[name]) return others[name](response);
  const { headers, body } = cases.find((each) => each.name === name)[release];
  for (const [header, value] of headers) response.appendHeader(header, value);
  response.end(Buffer.from(body.replace('LONG', 'x'.repeat(8190)), 'latin1'));
});
server.on('upgrade', (_, socket) => {
  socket.write(
    'HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n',
  );
  socket.on('error', () => {}).pipe(socket);
});
server.listen(Number(port), host);
