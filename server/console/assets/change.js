// Makes one change: the dry run, the request, and the count of the callers that follow.

/** @import { Action } from './actions.js' */
/** @import { AcksResponse, Instance, Rollout, RouteChange } from 'trimtab-api' */
import { ApiError, get, post, servicePath } from './api.js';
import { Polled } from './polled.js';
import { redraw } from './redraw.js';

/**
 * The fields of the responses to all actions.
 * @typedef {object} Result
 * @property {string[]} warnings
 * @property {number} [revision]
 * @property {RouteChange[]} [changes]
 * @property {Rollout | null} [rollout]
 * @property {Instance | null} [instance]
 */

/** After these errors the change was certainly not made. */
const REFUSALS = new Set([
  'invalid_argument', 'permission_denied', 'not_found', 'rejected', 'not_ready', 'conflict', 'unavailable',
  'login_ended',
]);
const ROUTE_CHANGED = { code: 'conflict', message: 'The route has changed since the preview' };

export class Change {
  /** @type {'previewing' | 'previewed' | 'refused' | 'sending' | 'unknown' | 'made'} */
  stage = 'previewing';
  /** @type {Result | undefined} Of the dry run, and then of the change. */
  result;
  /** @type {ApiError | undefined} */
  error;
  /** @type {Polled<AcksResponse[]> | undefined} For each changed service. Unset if callers get nothing new. */
  acks;
  /** @type {object | undefined} The confirmed request. A repetition is equal to it, so it makes no second change. */
  #request;

  /**
   * Starts the dry run.
   * @param {Action} action
   * @param {('force' | 'retry')[]} overrides
   */
  constructor(action, overrides = []) {
    this.action = action;
    this.overrides = overrides;
    this.#settle('previewed', () => 'refused', () => this.#post({ dry_run: true }));
  }

  /** @param {string} reason */
  async confirm(reason) {
    if (this.stage !== 'previewed' && this.stage !== 'unknown') return;
    const isRepeated = this.stage === 'unknown';
    this.stage = 'sending';
    redraw();
    /** @param {ApiError} error */
    const failedStage = ({ code }) => (isRepeated || (this.#request && !REFUSALS.has(code)) ? 'unknown' : 'refused');
    await this.#settle('made', failedStage, async () => {
      this.#request ??= await this.#guardedRequest(reason);
      const result = await this.#post(this.#request);
      this.acks = acksOf(this.action.service, result);
      return result;
    });
  }

  /** @param {string} reason */
  async #guardedRequest(reason) {
    const { guard } = this.action;
    if (guard === 'dry_run' && newWeights(await this.#post({ dry_run: true })) !== newWeights(this.result)) {
      throw new ApiError(ROUTE_CHANGED);
    }
    const random = crypto.getRandomValues(new Uint8Array(16));
    return {
      reason,
      request_id: Array.from(random, (byte) => byte.toString(16).padStart(2, '0')).join(''),
      // A dry run returns the revision of the route that it started from.
      expected_route_revision: guard === 'revision' ? this.result?.revision : undefined,
    };
  }

  /**
   * @param {object} options
   * @returns {Promise<Result>}
   */
  #post(options) {
    const { service, path, body } = this.action;
    const overrides = Object.fromEntries(this.overrides.map((name) => [name, true]));
    return post(`${servicePath(service)}/${path}`, { ...body, ...overrides, ...options });
  }

  /**
   * @param {Change['stage']} stage The stage after a success.
   * @param {(error: ApiError) => Change['stage']} failedStage
   * @param {() => Promise<Result>} request
   */
  async #settle(stage, failedStage, request) {
    try {
      this.result = await request();
      this.error = undefined;
      this.stage = stage;
    } catch (error) {
      this.error = ApiError.from(error);
      this.stage = failedStage(this.error);
    }
    redraw();
  }
}

/** @param {Result | undefined} result */
function newWeights(result) {
  return JSON.stringify(result?.changes?.map((change) => change.after?.weights));
}

/**
 * @param {string} service
 * @param {Result} result
 * @returns {Polled<AcksResponse[]> | undefined}
 */
function acksOf(service, { changes, revision }) {
  const changed = changes?.length || revision === undefined ? (changes ?? []) : [{ service, revision }];
  const paths = new Set(changed.map((change) => `${servicePath(change.service)}/acks?revision=${change.revision}`));
  return paths.size > 0 ? new Polled(300, () => Promise.all([...paths].map(get))) : undefined;
}
