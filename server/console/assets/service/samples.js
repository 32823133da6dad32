// Loads the calls of the last hour, and computes the points of the charts from them.

/** @import { LoadHistory, LoadPeriod } from 'trimtab-api' */
import { get, servicePath } from '../api.js';

/**
 * Times are milliseconds since 1970.
 * @typedef {{since: number, until: number, periods: Period[]}} Recording
 * @typedef {LoadPeriod & {start: number, end: number}} Period
 * @typedef {{rate: number, failed: number | null, p50: number | null, p99: number | null}} Values
 * @typedef {{time: number, isPartial: boolean, groups: Map<string, Values>}} Sample
 */

export const HOUR_MS = 3_600_000;
const PERIOD_MS = 2000;
const SAMPLES_MAX = 180;
/** A period has one, two or three reports of a caller. A longer window evens that out. */
const WINDOW_MIN_MS = 6000;

/**
 * Requests only the periods that `last` lacks.
 * @param {string} service
 * @param {Recording | null | undefined} last
 * @returns {Promise<Recording | null>} `null` before the first period of the replica ends.
 */
export async function loadRecording(service, last) {
  const after = last ? `?after=${new Date(last.until).toISOString()}` : '';
  /** @type {LoadHistory} */
  const answer = await get(`${servicePath(service)}/load${after}`);
  if (!answer.since || !answer.until) return null;
  const [since, until] = [Date.parse(answer.since), Date.parse(answer.until)];
  // Another replica has answered, and its record is longer.
  if (last && since < last.since) return loadRecording(service, null);
  const added = answer.periods.map((period) => {
    const end = Date.parse(period.at ?? '');
    return { ...period, start: end - (period.length_ms ?? PERIOD_MS), end };
  });
  const kept = last?.periods.filter((period) => period.end > since && period.end <= until) ?? [];
  const keptUntil = kept.at(-1)?.end ?? 0;
  return { since, until, periods: [...kept, ...added.filter((period) => period.end > keptUntil)] };
}

/**
 * Each sample is the average of the window before it. There are none for times without a record.
 * @param {Recording} recording
 * @param {number} from
 * @param {number} to
 */
export function samplesOf({ since, until, periods }, from, to) {
  const step = Math.ceil((to - from) / SAMPLES_MAX / PERIOD_MS) * PERIOD_MS;
  const windowMs = Math.max(WINDOW_MIN_MS, step);
  const first = Math.max(from, since + PERIOD_MS);
  const times = first < until ? [first] : [];
  // The times are multiples of the step, so that the curves keep their shape while they move.
  for (let time = (Math.floor(first / step) + 1) * step; time < until; time += step) times.push(time);
  if (until >= from) times.push(until);
  return { windowMs, samples: times.map((time) => average(periods, Math.max(since, time - windowMs), time)) };
}

/** @type {(periods: Period[], start: number, end: number) => Sample} */
function average(periods, start, end) {
  const inside = periods.filter((period) => period.end > start && period.start < end);
  const parts = inside.flatMap((period) => {
    const overlap = (Math.min(end, period.end) - Math.max(start, period.start)) / (period.end - period.start);
    return period.groups.map((group) => ({ ...group, weight: group.requests * overlap }));
  });
  const groups = new Map();
  for (const name of new Set(parts.map((part) => part.group))) {
    const own = parts.filter((part) => part.group === name && part.weight > 0);
    groups.set(name, {
      rate: (own.reduce((sum, part) => sum + part.weight, 0) * 1000) / (end - start),
      failed: mean(own, (part) => part.errors / part.requests),
      p50: mean(own, (part) => part.latency_p50_ms),
      p99: mean(own, (part) => part.latency_p99_ms),
    });
  }
  return { time: end, isPartial: inside.some((period) => period.partial), groups };
}

/**
 * @template {{weight: number}} T
 * @param {T[]} parts
 * @param {(part: T) => number | null} valueOf
 */
function mean(parts, valueOf) {
  let [sum, weights] = [0, 0];
  for (const part of parts) {
    const value = valueOf(part);
    if (value === null) continue;
    sum += value * part.weight;
    weights += part.weight;
  }
  return weights > 0 ? sum / weights : null;
}
