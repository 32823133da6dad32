// Calls a service at a steady rate using @grpc/grpc-js, printing a JSON line per completed RPC.
//
// usage: caller.js TARGET RATE XDS_CLIENT
//
// XDS_CLIENT is the package that provides gRPC's xDS client.
// The output matches caller.py, without the `number` field.
// When stdin closes, the process finishes its in-flight RPCs and exits.

const grpc = require('@grpc/grpc-js');

const METHOD = '/trimtab.demo.v1.Catalog/GetItem';
const REQUEST_MILLIS_MAX = 30_000;
const IN_FLIGHT_MAX = 256;
const BURST_MILLIS = 4;
const BEHIND_MILLIS_MAX = 100;

const [target, rate, xdsClient] = process.argv.slice(2);
require(xdsClient).register();
const client = new grpc.Client(target, grpc.credentials.createInsecure(), {
  'grpc.client_idle_timeout_ms': 2 ** 31 - 1,
});
const bytes = (value) => value;

let inFlight = 0;
let isOver = false;

function call() {
  const started_at = Date.now();
  const headers = new Map();
  const note = (metadata) => {
    for (const name of ['demo-release', 'demo-instance']) {
      if (metadata?.get(name).length) headers.set(name, metadata.get(name)[0]);
    }
  };
  inFlight += 1;
  const options = { deadline: started_at + REQUEST_MILLIS_MAX };
  client
    .makeUnaryRequest(
      METHOD,
      bytes,
      bytes,
      Buffer.alloc(0),
      new grpc.Metadata(),
      options,
      (error) => {
        inFlight -= 1;
        note(error?.metadata);
        const line = {
          started_at: started_at / 1000,
          seconds: (Date.now() - started_at) / 1000,
          release: headers.get('demo-release') ?? null,
          instance: headers.get('demo-instance') ?? null,
          error: error ? `${grpc.status[error.code]}: ${error.details}` : null,
        };
        process.stdout.write(`${JSON.stringify(line)}\n`);
        if (isOver && inFlight === 0) process.exit(0);
      },
    )
    .on('metadata', note);
}

let due = Date.now();
const bursts = setInterval(() => {
  due = Math.max(due, Date.now() - BEHIND_MILLIS_MAX);
  while (due <= Date.now() && inFlight < IN_FLIGHT_MAX) {
    due += 1000 / rate;
    call();
  }
}, BURST_MILLIS);

process.stdin.resume().on('end', () => {
  isOver = true;
  clearInterval(bursts);
  if (inFlight === 0) process.exit(0);
});
