// The rights of this client, and the clock of the replica.

/** @import { Session } from 'trimtab-api' */
import { get } from './api.js';
import { Polled } from './polled.js';

let clockOffsetMs = 0;

/** @type {Polled<Session>} */
export const session = new Polled(15_000, async () => {
  /** @type {Session} */
  const answer = await get('/session');
  if (answer.at) clockOffsetMs = Date.parse(answer.at) - Date.now();
  return answer;
});

/** The time of the replica in milliseconds. Ages use it, because the clock of a laptop can be wrong. */
export function now() {
  return Date.now() + clockOffsetMs;
}

/** @type {(client: Session, service: string) => boolean} */
export const canWrite = ({ can_write, services }, service) =>
  can_write && (services.length === 0 || services.includes(service));
