// Registers thousands of placeholder services over gRPC. Their leases are never renewed.

import { promisify } from 'node:util';
import { ROOT, requirePackage } from './packages.js';

const IN_FLIGHT = 50;
/** The longest TTL that the registry accepts. */
const TTL = { seconds: 600 };

/** Registers one instance each for `service-0000`, `service-0001` and so on, over plaintext. */
export async function registerServices(replica, count) {
  const grpc = requirePackage('@grpc/grpc-js');
  const definition = requirePackage('@grpc/proto-loader').loadSync(
    'trimtab/v1/registration_service.proto',
    { includeDirs: [`${ROOT}proto`] },
  );
  const { Registration } = grpc.loadPackageDefinition(definition).trimtab.v1;
  const client = new Registration(replica.address, grpc.credentials.createInsecure(), {
    'grpc.enable_http_proxy': 0,
  });
  const requests = Array.from({ length: count }, (_, index) => ({
    service: `service-${String(index).padStart(4, '0')}`,
    instance: { id: 'a', group: `v${1 + (index % 9)}`, address: `127.0.0.1:${10_000 + index}` },
    ttl: TTL,
  }));
  const register = promisify(client.register).bind(client);
  try {
    while (requests.length > 0) {
      await Promise.all(requests.splice(0, IN_FLIGHT).map((request) => register(request)));
    }
  } finally {
    client.close();
  }
}
