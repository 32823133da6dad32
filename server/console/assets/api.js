// Sends requests to the HTTP API. Each failure becomes an ApiError.

const READ_TIMEOUT_MS = 15_000;
const CHANGE_TIMEOUT_MS = 40_000;

/** The path of the first page, without its last slash. A proxy may serve the console below a prefix. */
export const ROOT = new URL('..', import.meta.url).pathname.slice(0, -1);

export class ApiError extends Error {
  /** @param {{code: string, message: string, hints?: string[], overrides?: string[], actions?: import('trimtab-api').Action[]}} error */
  constructor({ code, message, hints = [], overrides = [], actions = [] }) {
    super(message);
    this.code = code;
    this.hints = hints;
    this.overrides = overrides;
    this.actions = actions;
  }

  /**
   * Any other exception means that no complete answer arrived.
   * @param {unknown} error
   */
  static from(error) {
    if (error instanceof ApiError) return error;
    return new ApiError({ code: 'no_answer', message: `${location.host} does not answer` });
  }
}

/** @param {string} service */
export function servicePath(service) {
  return `/services/${encodeURIComponent(service)}`;
}

/**
 * Returns the response if it is a success.
 * @param {string} path Below `/api/v1`.
 * @param {RequestInit} options
 */
export async function send(path, options) {
  const response = await fetch(`${ROOT}/api/v1${path}`, { cache: 'no-store', redirect: 'manual', ...options });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  if (!body?.error && (response.status === 401 || response.type === 'opaqueredirect')) {
    throw new ApiError({ code: 'login_ended', message: 'your login has ended' });
  }
  throw new ApiError(body?.error ?? { code: 'no_answer', message: `the answer has HTTP status ${response.status}` });
}

/**
 * @param {string} path
 * @returns {Promise<any>}
 */
export function get(path) {
  return json(path, { signal: AbortSignal.timeout(READ_TIMEOUT_MS) });
}

/**
 * @param {string} path
 * @param {object} body
 * @returns {Promise<any>}
 */
export function post(path, body) {
  const headers = { 'Content-Type': 'application/json' };
  const signal = AbortSignal.timeout(CHANGE_TIMEOUT_MS);
  return json(path, { method: 'POST', headers, body: JSON.stringify(body), signal });
}

/**
 * @param {string} path
 * @param {RequestInit} options
 */
async function json(path, options) {
  try {
    return await (await send(path, options)).json();
  } catch (error) {
    throw ApiError.from(error);
  }
}
