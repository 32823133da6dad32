// Follows one stream of server-sent events, and knows whether its data is old.
// It uses fetch, because EventSource hides the error of a refused stream and does not retry it.

import { ApiError, send } from './api.js';
import { redraw } from './redraw.js';

/** Heartbeats come every 2 s. The page is drawn each second, so it shows a silence within 5 s. */
const SILENCE_MS = 3500;
/** Heartbeats alone do not make data current. */
const STATUS_MS = 10_000;
/** A stream that has just opened or failed gets this time before its data counts as old. */
const GRACE_MS = 1500;
const REOPEN_SILENT_MS = 7000;
/** The proxy gives a new stream to another replica, which may have a leader. */
const REOPEN_STALE_MS = 4000;
const RETRY_MS = 1000;
/** A browser has six connections to a host, for all windows together. Changes must find a free one. */
const STREAMS_MAX = 3;
const POLL_MS = 1000;

/** @template {{possibly_stale: boolean}} T */
export class Stream {
  /** @type {T | undefined} The last status. */
  value;
  /** @type {ApiError | undefined} The failure since the last status. */
  error;
  #query = '';
  #connection = new AbortController();
  #startedAt = 0;
  #heardAt = -Infinity;
  #statusAt = -Infinity;

  /** @param {Record<string, string>} query */
  constructor(query) {
    document.addEventListener('visibilitychange', () => this.#start());
    this.follow(query);
  }

  /**
   * Changes the query. `value` stays until the new stream has a status.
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

  /** @returns {'connecting' | 'live' | 'old'} */
  get state() {
    const now = performance.now();
    const isAnswered = this.error?.code === 'not_found' || this.age < (this.error ? GRACE_MS : STATUS_MS);
    if (isAnswered && now - this.#heardAt < SILENCE_MS) return this.value?.possibly_stale ? 'old' : 'live';
    const timeLimit = this.value ? GRACE_MS : STATUS_MS;
    return !this.error && now - this.#startedAt < timeLimit ? 'connecting' : 'old';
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
   * Reads one response. Returns if a new one should be requested, and throws if the stream fails.
   * @param {AbortSignal} stopped
   */
  async #read(stopped) {
    const request = new AbortController();
    const openedAt = performance.now();
    const watch = () => setTimeout(() => request.abort(), REOPEN_SILENT_MS);
    let watchdog = watch();
    try {
      const mayStayOpen = await takeSlot(request.signal);
      const response = await send(`/events?${this.#query}`, { signal: AbortSignal.any([stopped, request.signal]) });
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
      throw new ApiError({ code: 'no_answer', message: 'the connection was closed' });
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
    this.#heardAt = performance.now();
    if (name === 'status') {
      this.value = JSON.parse(data);
      this.error = undefined;
      this.#statusAt = this.#heardAt;
    } else if (name === 'problem') {
      this.error = new ApiError(JSON.parse(data).error);
      if (this.error.code === 'not_found') this.value = undefined;
    }
    redraw();
  }
}

/**
 * Returns whether this window may keep a stream open. Pages without HTTPS have no locks, except on loopback.
 * @param {AbortSignal} released
 */
async function takeSlot(released) {
  const held = new Promise((resolve) => released.addEventListener('abort', resolve));
  for (let slot = 0; navigator.locks && slot < STREAMS_MAX; slot++) {
    const lock = await new Promise((resolve) => {
      navigator.locks.request(`trimtab-stream-${slot}`, { ifAvailable: true }, (granted) => {
        resolve(granted);
        return granted && held;
      }).catch(() => resolve(null));
    });
    if (lock) return true;
  }
  return false;
}

/** @param {Response} response */
async function* events(response) {
  const reader = /** @type {ReadableStream} */ (response.body).pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const blocks = (rest + chunk.value).split('\n\n');
    rest = blocks.pop() ?? '';
    for (const block of blocks) {
      const lines = block.split('\n');
      /** @param {string} prefix */
      const field = (prefix) => lines.flatMap((line) => (line.startsWith(prefix) ? line.slice(prefix.length) : []));
      yield { name: field('event:').join('').trim(), data: field('data:').join('\n') };
    }
  }
}
