// A web server that speaks only one version of HTTP, and a caller that speaks only HTTP/2.
//
//   node web.js http1|http2 HOST:PORT NAME    serves. Each response has the header demo-instance: NAME
//   node web.js call HOST:PORT COUNT          prints the status and the instance of each response

const http = require('node:http');
const http2 = require('node:http2');

const [mode, address, argument] = process.argv.slice(2);
const [host, port] = address.split(':');

function answer(request, response) {
  response.setHeader('demo-instance', argument);
  if (request.url === '/events') {
    response.writeHead(200, { 'content-type': 'text/event-stream' });
    const timer = setInterval(() => response.write('data: tick\n\n'), 20);
    response.on('close', () => clearInterval(timer));
    return;
  }
  request.resume().on('end', () => {
    // Echo the request's headers and trailers.
    for (const [name, value] of Object.entries({ ...request.headers, ...request.trailers })) {
      if (name.startsWith('x-echo')) response.setHeader(name, value);
    }
    response.setHeader('server', 'web.js');
    response.setHeader('seen-path', request.url);
    response.end();
  });
}

function serveHttp1() {
  const server = http.createServer({ maxHeaderSize: 1 << 20 }, answer);
  server.on('checkContinue', (_, response) => response.writeHead(413).end());
  // Proxies forward raw bytes after a WebSocket handshake, so a plain echo is enough.
  server.on('upgrade', (request, socket) => {
    if (request.headers.upgrade !== 'websocket') {
      return socket.end(
        `HTTP/1.1 200 OK\r\nseen-path: ${request.url}\r\ncontent-length: 0\r\n\r\n`,
      );
    }
    socket.write(
      'HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n',
    );
    socket.on('error', () => {}).pipe(socket);
  });
  return server;
}

async function call() {
  const session = http2.connect(`http://${address}`);
  for (let count = 0; count < Number(argument); count++) {
    const headers = await new Promise((resolve) =>
      session.request().on('response', resolve).resume(),
    );
    console.log(headers[':status'], headers['demo-instance']);
  }
  session.close();
}

if (mode === 'call') {
  call();
} else {
  const server = mode === 'http1' ? serveHttp1() : http2.createServer(answer);
  server.listen(Number(port), host, () => console.log('listening'));
}
