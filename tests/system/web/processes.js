// Runs replicas, instances, callers and the proxy as real processes, using TRIMTAB_BINARY.

import { execFile, spawn } from 'node:child_process';
import { randomInt } from 'node:crypto';
import { once } from 'node:events';
import { mkdtempSync, rmSync, symlinkSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';

export const BINARY = process.env.TRIMTAB_BINARY ?? 'trimtab';
/** The harness that runs the replicas, built from tests/src/bin/test-registry.rs. */
const HARNESS = join(dirname(BINARY), 'test-registry');
/** Timeout for every wait, generous enough for a heavily loaded machine. */
export const WAIT_TIMEOUT_MS = 60_000;
const OUTPUT_KEPT = 20_000;
const ENVIRONMENT = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !name.startsWith('TRIMTAB_')),
);

const running = new Set();
process.on('exit', () => {
  for (const child of running) child.kill('SIGKILL');
});
for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => process.exit(1));

/** Polls `check` until it returns a truthy value, retrying on exceptions. */
export async function until(what, check) {
  const deadline = Date.now() + WAIT_TIMEOUT_MS;
  for (let cause; ; await sleep(50)) {
    try {
      const result = await check();
      if (result) return result;
    } catch (error) {
      cause = error;
    }
    if (Date.now() > deadline) throw new Error(`waited in vain for: ${what}`, { cause });
  }
}

/**
 * Returns free addresses on a dedicated loopback IP (on Linux only). On 127.0.0.1, an outgoing
 * connection could take a port before the server binds it.
 */
export async function unusedAddresses(count) {
  const random = `127.${randomInt(128, 255)}.${randomInt(256)}.${randomInt(1, 255)}`;
  const host = process.platform === 'linux' ? random : '127.0.0.1';
  const servers = Array.from({ length: count }, () => createServer().listen(0, host));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const addresses = servers.map((server) => `${host}:${server.address().port}`);
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return addresses;
}

/** A child process. Keeps the head of `stdout` and the tail of `stderr`. */
class Program {
  stdout = '';
  stderr = '';

  constructor(command, args, cwd) {
    this.child = spawn(command, args, { cwd, env: ENVIRONMENT });
    running.add(this.child);
    this.child.stdout.on('data', (text) => {
      if (this.stdout.length < OUTPUT_KEPT) this.stdout += text;
    });
    this.child.stderr.on(
      'data',
      (text) => (this.stderr = (this.stderr + text).slice(-OUTPUT_KEPT)),
    );
    this.child.on('error', (error) => (this.stderr += error.message));
    this.ended = new Promise((resolve) => this.child.on('close', resolve)).then(() =>
      running.delete(this.child),
    );
  }

  /** Waits for the first JSON value that it prints. */
  async firstJson() {
    const first = () => JSON.parse(this.stdout.match(/^\{.*\}$|^\{[\s\S]*?^\}/m)[0]);
    const { value } = await until('the first output', () =>
      running.has(this.child) ? { value: first() } : {},
    );
    if (!value) throw new Error(`${this.child.spawnargs.join(' ')} ended:\n${this.stderr}`);
    return value;
  }

  async kill(signal = 'SIGKILL') {
    this.child.kill(signal);
    await this.ended;
  }
}

/** A replica, whose gRPC `address` and HTTP `url` are stable across restarts. */
class Replica {
  constructor(registry, { id, address, http }) {
    Object.assign(this, {
      registry,
      id,
      address,
      http,
      url: `${registry.tls ? 'https' : 'http'}://${http}`,
    });
  }

  /** Starts the process without waiting for readiness. */
  launch() {
    return this.registry.tell('launch', this.id);
  }

  /** Starts the process, and waits until it is ready. */
  start() {
    return this.registry.tell('start', this.id);
  }

  kill() {
    return this.registry.tell('kill', this.id);
  }

  freeze() {
    return this.registry.tell('freeze', this.id);
  }

  thaw() {
    return this.registry.tell('thaw', this.id);
  }
}

/** A registry in a temporary directory. `stop` also terminates the processes that use it. */
export class Registry {
  directory = mkdtempSync(join(tmpdir(), 'trimtab-web-'));
  replicas = [];
  #programs = [];
  #harness;
  #answers;

  /**
   * With `tls`, certificates are generated in `certs/` and commands authenticate as `operator-ann`.
   * `flags` are passed to `trimtab serve`. With `start: false`, replicas must be started manually.
   */
  static async start({ replicas = 1, tls = false, flags = [], start = true } = {}) {
    const registry = Object.assign(new Registry(), { tls });
    const settings = [
      `--replicas=${replicas}`,
      '--ports=http',
      ...(tls ? ['--tls'] : []),
      '--',
      ...flags,
    ];
    registry.#harness = new Program(
      HARNESS,
      [BINARY, registry.directory, ...settings],
      registry.directory,
    );
    registry.#answers = createInterface(registry.#harness.child.stdout)[Symbol.asyncIterator]();
    try {
      const described = await registry.#answer();
      registry.replicas = described.replicas.map((replica) => new Replica(registry, replica));
      if (tls) symlinkSync(described.certificates, join(registry.directory, 'certs'));
      if (start) await registry.tell('start', ...registry.replicas.map(({ id }) => id));
      return registry;
    } catch (error) {
      await registry.stop();
      throw error;
    }
  }

  /** Sends a command to the harness, and waits until it is done. */
  tell(...words) {
    this.#harness.child.stdin.write(`${words.join(' ')}\n`);
    return this.#answer();
  }

  async #answer() {
    const { value, done } = await this.#answers.next();
    if (!done) return JSON.parse(value);
    await this.#harness.ended;
    throw new Error(`${HARNESS} ended:\n${this.#harness.stderr}`);
  }

  /** Spawns a process in the registry's directory. */
  spawn(command, args) {
    const program = new Program(command, args, this.directory);
    this.#programs.push(program);
    return program;
  }

  /** Starts a long-running `trimtab` command. */
  background(...args) {
    return this.spawn(BINARY, [...args, ...this.#connection(args)]);
  }

  /** Runs a `trimtab` command and returns its JSON output. Throws on failure. */
  async cli(...args) {
    const timeout = args.includes('--timeout') ? [] : ['--timeout', `${WAIT_TIMEOUT_MS}ms`];
    return JSON.parse(
      await this.#run([...args, ...this.#connection(args), ...timeout, '--output', 'json']),
    );
  }

  /**
   * Issues a certificate for a role such as `reader/ann` and returns its directory. `flags` are
   * passed to `cert issue`.
   */
  async certificate(role, ...flags) {
    const directory = join(this.directory, 'certs', role.replace('/', '-'));
    await this.#run(['cert', 'issue', role, '--out', directory, ...flags]);
    return directory;
  }

  /** Starts demo servers with the ids GROUP-1, GROUP-2, and so on. Waits until they are ready. */
  async servers(service, group, instances, ...flags) {
    const tls = this.tls ? ['--tls', await this.certificate(`service/${service}`)] : [];
    const options = ['--instances', `${instances}`, ...tls, ...flags];
    const program = this.background('demo', 'server', service, group, group, ...options);
    await this.cli('wait', service, group, '--ready', `${instances}`);
    return program;
  }

  /** Starts a demo caller and waits for its first request. */
  async caller(service, ...flags) {
    const program = this.background('demo', 'caller', service, ...flags);
    await program.firstJson();
    return program;
  }

  /** Starts `trimtab console`. The returned `url` includes the token; `origin` doesn't. */
  async proxy(...flags) {
    const program = this.background(
      'console',
      '--no-open',
      '--listen',
      '127.0.0.1:0',
      '--output',
      'json',
      ...flags,
    );
    const { url } = await program.firstJson();
    return {
      program,
      url,
      origin: new URL(url).origin,
      token: new URL(url).searchParams.get('token'),
    };
  }

  async stop() {
    await Promise.all(this.#programs.map((program) => program.kill()));
    this.#harness.child.stdin.end();
    await this.#harness.ended;
    rmSync(this.directory, { recursive: true, force: true, maxRetries: 10 });
  }

  /** The global flags that `args` does not set. */
  #connection(args) {
    return [
      ...(args.includes('--endpoints')
        ? []
        : ['--endpoints', this.replicas.map(({ address }) => address).join(',')]),
      ...(this.tls && !args.includes('--tls') ? ['--tls', 'certs/operator-ann'] : []),
    ];
  }

  async #run(args) {
    const options = { cwd: this.directory, env: ENVIRONMENT, maxBuffer: 2 ** 28 };
    return (await promisify(execFile)(BINARY, args, options)).stdout;
  }
}
