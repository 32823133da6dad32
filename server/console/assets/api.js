// HTTP API client.

const READ_TIMEOUT_MS = 15_000;
const CHANGE_TIMEOUT_MS = 40_000;

/** The console's base path, without a trailing slash. A proxy may add a prefix. */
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
   * Converts an exception, treating anything but an ApiError as a missing or incomplete response.
   * @param {unknown} error
   */
  static from(error) {
    if (error instanceof ApiError) return error;
    return new ApiError({ code: 'no_response', message: `${location.host} is not responding` });
  }
}

/** @param {string} service */
export function servicePath(service) {
  return `/services/${encodeURIComponent(service)}`;
}

/**
 * Sends a request and throws unless the response is successful.
 * @param {string} path Relative to `/api/v1`.
 * @param {RequestInit} options
 */
export async function send(path, options) {
  const response = await fetch(`${ROOT}/api/v1${path}`, {
    cache: 'no-store',
    redirect: 'manual',
    ...options,
  });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  if (!body?.error && (response.status === 401 || response.type === 'opaqueredirect')) {
    throw new ApiError({ code: 'session_expired', message: 'Your session has expired' });
  }
  throw new ApiError(
    body?.error ?? {
      code: 'no_response',
      message: `Request failed with HTTP status ${response.status}`,
    },
  );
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
