// Lets @grpc/grpc-js-xds use a bootstrap file from `trimtab xds bootstrap --tls`. Require this
// module before creating a channel.
//
// That package can't present a certificate to an xDS server, so this module points it at a Unix
// socket that only the current user can open, and proxies it to the registry over TLS.

const fs = require('node:fs');
const net = require('node:net');
const os = require('node:os');
const path = require('node:path');
const tls = require('node:tls');

// As in gRPC, the file takes precedence.
const { GRPC_XDS_BOOTSTRAP: file, GRPC_XDS_BOOTSTRAP_CONFIG: text } = process.env;
if (!file && !text) throw new Error('set GRPC_XDS_BOOTSTRAP or GRPC_XDS_BOOTSTRAP_CONFIG');
const bootstrap = JSON.parse(file ? fs.readFileSync(file) : text);
const [server] = bootstrap.xds_servers;
const [{ type, config: files }] = server.channel_creds;

if (type === 'tls') {
  const { hostname, port } = new URL(server.server_uri.replace('dns:///', 'https://'));
  const directory = fs.mkdtempSync(path.join(os.tmpdir(), 'trimtab-'));
  process.on('exit', () => fs.rmSync(directory, { recursive: true, force: true }));
  const socket = path.join(directory, 'xds');

  const forward = (local) => {
    const fail = (error) => {
      console.error(`cannot reach the registry at ${hostname}: ${error.message.trim()}`);
      local.destroy();
    };
    try {
      // Reread the files for each connection to pick up renewed certificates.
      const remote = tls.connect({
        host: hostname.replace(/^\[|\]$/g, ''),
        port: port || 443,
        autoSelectFamily: true, // tries all addresses of the name
        ALPNProtocols: ['h2'],
        ca: fs.readFileSync(files.ca_certificate_file),
        cert: fs.readFileSync(files.certificate_file),
        key: fs.readFileSync(files.private_key_file),
      });
      remote
        .setNoDelay()
        .unref()
        .on('error', fail)
        .on('close', () => local.destroy());
      local
        .unref()
        .on('error', fail)
        .on('close', () => remote.destroy());
      local.pipe(remote).pipe(local);
    } catch (error) {
      fail(error);
    }
  };
  net.createServer(forward).listen(socket).unref();

  Object.assign(server, { server_uri: `unix:${socket}`, channel_creds: [{ type: 'insecure' }] });
  process.env.GRPC_XDS_BOOTSTRAP = path.join(directory, 'bootstrap.json');
  fs.writeFileSync(process.env.GRPC_XDS_BOOTSTRAP, JSON.stringify(bootstrap));
}
