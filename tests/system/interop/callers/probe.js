// Starts an RPC for each JSON line on stdin and prints a JSON line when it completes.
//
// usage: probe.js TARGET
//
// See probe.rs for the input format and requests.rs for the output format.

const readline = require('node:readline');
const grpc = require('@grpc/grpc-js');
const xds = require('@grpc/grpc-js-xds');

const METHOD = '/trimtab.demo.v1.Catalog/GetItem';
const REQUEST_MILLIS_MAX = 30_000;

require('../../../../docs/guides/registry-tls.js');
xds.register();
const credentials = new xds.XdsChannelCredentials(grpc.credentials.createInsecure());
const client = new grpc.Client(process.argv[2], credentials);
client.getChannel().getConnectivityState(true);
const bytes = (value) => value;

function begin(request) {
  const started_at = Date.now();
  const metadata = new grpc.Metadata();
  for (const [name, value] of request.headers) metadata.add(name, value);
  let headers;
  const ended = (error) => {
    const header = (name) => headers?.get(name)[0] ?? error?.metadata?.get(name)[0] ?? null;
    const call = {
      started_at: started_at / 1000,
      release: header('demo-release'),
      instance: header('demo-instance'),
      error: error ? `${grpc.status[error.code]}: ${error.details}` : null,
    };
    console.log(JSON.stringify(call));
  };
  const options = { deadline: started_at + REQUEST_MILLIS_MAX };
  client
    .makeUnaryRequest(
      request.path ?? METHOD,
      bytes,
      bytes,
      Buffer.alloc(0),
      metadata,
      options,
      ended,
    )
    .on('metadata', (received) => (headers = received));
}

readline
  .createInterface({ input: process.stdin })
  .on('line', (line) => begin(JSON.parse(line)))
  .on('close', () => process.exit(0));
