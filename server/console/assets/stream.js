// Subscribes to server-sent events and tracks whether the data is stale.
// Uses fetch because EventSource neither exposes nor retries error responses.

import { ApiError, send } from './api.js';
import { redraw } from './redraw.js';

/** Heartbeats arrive every 2 s and the page renders every second, so a stall shows within 5 s. */
const HEARTBEAT_TIMEOUT_MS = 3500;
/** Data goes stale after this long without a status event, even if heartbeats continue. */
const STATUS_MS = 10_000;
/** Grace period after connecting or failing before data is considered stale. */
const GRACE_MS = 1500;
const REOPEN_IDLE_MS = 7000;
/** Reconnecting lets the proxy pick another replica, which may have a leader. */
const REOPEN_STALE_MS = 4000;
const RETRY_MS = 1000;
/** Browsers allow six connections per host across all windows. Leave some free for writes. */
const STREAMS_MAX = 3;
const POLL_MS = 1000;

/** @template {{possibly_stale: boolean}} T */
export class Stream {
  /** @type {T | undefined} The last status. */
  value;
  /** @type {ApiError | undefined} The latest error, cleared by the next status event. */
  error;
  #query = '';
  #connection = new AbortController();
  #startedAt = 0;
  #lastEventAt = -Infinity;
  #statusAt = -Infinity;

  /** @param {Record<string, string>} query */
  constructor(query) {
    document.addEventListener('visibilitychange', () => this.#start());
    this.follow(query);
  }

  /**
   * Reconnects with a new query, keeping `value` until the first status arrives.
   * @param {Record<string, string>} query
   */
  follow(query) {
    this.#query = new URLSearchParams(query).toString();
    this.#start();
  }

  /** Milliseconds since the last status. */
  get age() {
    return performance.now() - this.#statusAt;
  }

  /** @returns {'connecting' | 'live' | 'stale'} */
  get state() {
    const now = performance.now();
    const hasResponse =
      this.error?.code === 'not_found' || this.age < (this.error ? GRACE_MS : STATUS_MS);
    if (hasResponse && now - this.#lastEventAt < HEARTBEAT_TIMEOUT_MS)
      return this.value?.possibly_stale ? 'stale' : 'live';
    const timeout = this.value ? GRACE_MS : STATUS_MS;
    return !this.error && now - this.#startedAt < timeout ? 'connecting' : 'stale';
  }

  async #start() {
    this.#connection.abort();
    if (document.hidden) return;
    this.#connection = new AbortController();
    this.#startedAt = performance.now();
    const { signal } = this.#connection;
    while (!signal.aborted) {
      try {
        await this.#read(signal);
      } catch (error) {
        if (signal.aborted) return;
        this.error = ApiError.from(error);
        redraw();
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS * (0.5 + Math.random())));
      }
    }
  }

  /**
   * Consumes one response. Returns when it's time to reconnect, and throws on failure.
   * @param {AbortSignal} stopped
   */
  async #read(stopped) {
    const request = new AbortController();
    const openedAt = performance.now();
    const watch = () => setTimeout(() => request.abort(), REOPEN_IDLE_MS);
    let watchdog = watch();
    try {
      const mayStayOpen = await takeSlot(request.signal);
      const response = await send(`/events?${this.#query}`, {
        signal: AbortSignal.any([stopped, request.signal]),
      });
      for await (const { name, data } of events(response)) {
        if (stopped.aborted) return;
        clearTimeout(watchdog);
        watchdog = watch();
        this.#receive(name, data);
        if (!mayStayOpen && (name === 'status' || name === 'problem')) {
          request.abort();
          return await new Promise((resolve) => setTimeout(resolve, POLL_MS));
        }
        const isStale = this.error ? this.error.code !== 'not_found' : this.value?.possibly_stale;
        if (isStale && performance.now() - openedAt > REOPEN_STALE_MS) return;
      }
      throw new ApiError({ code: 'no_response', message: 'Connection closed' });
    } finally {
      clearTimeout(watchdog);
      request.abort();
    }
  }

  /**
   * @param {string} name
   * @param {string} data
   */
  #receive(name, data) {
    this.#lastEventAt = performance.now();
    if (name === 'status') {
      this.value = JSON.parse(data);
      this.error = undefined;
      this.#statusAt = this.#lastEventAt;
    } else if (name === 'problem') {
      this.error = new ApiError(JSON.parse(data).error);
      if (this.error.code === 'not_found') this.value = undefined;
    }
    redraw();
  }
}

/**
 * Tries to reserve a slot for a long-lived stream. Always fails outside secure contexts, where Web
 * Locks are unavailable.
 * @param {AbortSignal} released
 */
async function takeSlot(released) {
  const held = new Promise((resolve) => released.addEventListener('abort', resolve));
  for (let slot = 0; navigator.locks && slot < STREAMS_MAX; slot++) {
    const lock = await new Promise((resolve) => {
      navigator.locks
        .request(`trimtab-stream-${slot}`, { ifAvailable: true }, (granted) => {
          resolve(granted);
          return granted && held;
        })
        .catch(() => resolve(null));
    });
    if (lock) return true;
  }
  return false;
}

/** @param {Response} response */
async function* events(response) {
  const reader = /** @type {ReadableStream} */ (response.body)
    .pipeThrough(new TextDecoderStream())
    .getReader();
  let rest = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const blocks = (rest + chunk.value).split('\n\n');
    rest = blocks.pop() ?? '';
    for (const block of blocks) {
      const lines = block.split('\n');
      /** @param {string} prefix */
      const field = (prefix) =>
        lines.flatMap((line) => (line.startsWith(prefix) ? line.slice(prefix.length) : []));
      yield { name: field('event:').join('').trim(), data: field('data:').join('\n') };
    }
  }
}
