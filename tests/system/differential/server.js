// An HTTP/1.1 server that responds with its address. usage: node server.js HOST:PORT

const http = require('node:http');

const address = process.argv[2];
const [host, port] = address.split(':');

function respond(request, response) {
  switch (request.url) {
    case '/crash':
      process.exit(1);
      break;
    case '/hang':
      break;
    case '/missing':
      response.writeHead(404).end();
      break;
    case '/slow':
      setTimeout(() => response.end(address), 50);
      break;
    case '/headers':
      response.end(JSON.stringify(request.headers));
      break;
    default:
      response.end(address);
  }
}

const server = http.createServer((request, response) => {
  request.resume().on('end', () => respond(request, response));
});
// An idle timeout would race with requests in any client, and make the tests flaky.
server.keepAliveTimeout = 0;
server.listen({ host, port, backlog: 128 });
