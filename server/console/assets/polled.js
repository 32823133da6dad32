// Polling for data that isn't in an event stream. It stops when the data is no longer rendered.

import { ApiError } from './api.js';
import { redraw } from './redraw.js';

const RETRY_MS = 2000;

/** @template T */
export class Polled {
  /** @type {T | undefined} The last result. */
  value;
  /** @type {ApiError | undefined} Set if the last request failed. */
  error;
  #load;
  #intervalMs;
  #dueAt = 0;
  #isLoading = false;
  /** @type {unknown} */
  #version;

  /**
   * @param {number} intervalMs
   * @param {(last: T | undefined) => Promise<T>} load
   */
  constructor(intervalMs, load) {
    this.#intervalMs = intervalMs;
    this.#load = load;
  }

  /**
   * Returns the latest result and starts a refresh if one is due. Call this on every render.
   * @param {unknown} [version] Changing this triggers an immediate refresh.
   */
  poll(version) {
    if (!this.#isLoading && (performance.now() >= this.#dueAt || version !== this.#version)) {
      this.#version = version;
      this.#request();
    }
    return this.value;
  }

  async #request() {
    this.#isLoading = true;
    try {
      this.value = await this.#load(this.value);
      this.error = undefined;
    } catch (error) {
      this.error = ApiError.from(error);
    }
    this.#isLoading = false;
    const pause = this.error ? RETRY_MS : this.#intervalMs;
    this.#dueAt = performance.now() + pause;
    setTimeout(redraw, pause);
    redraw();
  }
}
