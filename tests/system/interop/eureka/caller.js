// Registers using eureka-js-client and prints the `catalog` service's ports every second.
//
// usage: caller.js HOST:PORT full|delta

const { Eureka } = require('eureka-js-client');

const [host, port] = process.argv[2].split(':');
const client = new Eureka({
  shouldUseDelta: process.argv[3] === 'delta',
  eureka: { host, port, servicePath: '/eureka/apps/', registryFetchInterval: 2000 },
  instance: {
    app: 'js',
    vipAddress: 'js',
    instanceId: process.argv[3],
    hostName: '127.0.0.1',
    port: { $: process.argv[3] === 'delta' ? 1 : 2, '@enabled': true },
    dataCenterInfo: { name: 'MyOwn' },
  },
});
client.start();
setInterval(
  () =>
    console.log('ports', ...client.getInstancesByVipAddress('catalog').map((each) => each.port.$)),
  1000,
);
