// The user's permissions and the replica's clock.

/** @import { Session } from 'trimtab-api' */
import { get } from './api.js';
import { Polled } from './polled.js';

let clockOffsetMs = 0;

/** @type {Polled<Session>} */
export const session = new Polled(15_000, async () => {
  /** @type {Session} */
  const response = await get('/session');
  if (response.at) clockOffsetMs = Date.parse(response.at) - Date.now();
  return response;
});

/** The replica's time in milliseconds, used for ages because the local clock may be skewed. */
export function now() {
  return Date.now() + clockOffsetMs;
}

/** @type {(client: Session, service: string) => boolean} */
export const canWrite = ({ can_write, services }, service) =>
  can_write && (services.length === 0 || services.includes(service));
