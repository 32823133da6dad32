// Fetches the last hour of load history and resamples it for the charts.

/** @import { LoadHistory, LoadPeriod } from 'trimtab-api' */
import { get, servicePath } from '../api.js';

/**
 * Timestamps are Unix time in milliseconds.
 * @typedef {{since: number, until: number, periods: Period[]}} Recording
 * @typedef {LoadPeriod & {start: number, end: number}} Period
 * @typedef {{rate: number, failed: number | null, p50: number | null, p99: number | null}} Values
 * @typedef {{time: number, isPartial: boolean, groups: Map<string, Values>}} Sample
 */

export const HOUR_MS = 3_600_000;
const PERIOD_MS = 2000;
const SAMPLES_MAX = 180;
/** A period contains one to three reports per caller. A longer window smooths out the jitter. */
const WINDOW_MIN_MS = 6000;

/**
 * Extends `last` by fetching only newer periods.
 * @param {string} service
 * @param {Recording | null | undefined} last
 * @returns {Promise<Recording | null>} `null` until the replica completes its first period.
 */
export async function loadRecording(service, last) {
  const after = last ? `?after=${new Date(last.until).toISOString()}` : '';
  /** @type {LoadHistory} */
  const response = await get(`${servicePath(service)}/load${after}`);
  if (!response.since || !response.until) return null;
  const [since, until] = [Date.parse(response.since), Date.parse(response.until)];
  // A different replica with a longer history responded, so start over.
  if (last && since < last.since) return loadRecording(service, null);
  const added = response.periods.map((period) => {
    const end = Date.parse(period.at ?? '');
    return { ...period, start: end - (period.length_ms ?? PERIOD_MS), end };
  });
  const kept = last?.periods.filter((period) => period.end > since && period.end <= until) ?? [];
  const keptUntil = kept.at(-1)?.end ?? 0;
  return { since, until, periods: [...kept, ...added.filter((period) => period.end > keptUntil)] };
}

/**
 * Computes trailing averages, skipping times outside the recording.
 * @param {Recording} recording
 * @param {number} from
 * @param {number} to
 */
export function samplesOf({ since, until, periods }, from, to) {
  const step = Math.ceil((to - from) / SAMPLES_MAX / PERIOD_MS) * PERIOD_MS;
  const windowMs = Math.max(WINDOW_MIN_MS, step);
  const first = Math.max(from, since + PERIOD_MS);
  const times = first < until ? [first] : [];
  // Align samples to the step so that curves keep their shape as they scroll.
  for (let time = (Math.floor(first / step) + 1) * step; time < until; time += step)
    times.push(time);
  if (until >= from) times.push(until);
  return {
    windowMs,
    samples: times.map((time) => average(periods, Math.max(since, time - windowMs), time)),
  };
}

/** @type {(periods: Period[], start: number, end: number) => Sample} */
function average(periods, start, end) {
  const inside = periods.filter((period) => period.end > start && period.start < end);
  const parts = inside.flatMap((period) => {
    const overlap =
      (Math.min(end, period.end) - Math.max(start, period.start)) / (period.end - period.start);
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
 * @param {(part: T) => number | null} getValue
 */
function mean(parts, getValue) {
  let [sum, weights] = [0, 0];
  for (const part of parts) {
    const value = getValue(part);
    if (value === null) continue;
    sum += value * part.weight;
    weights += part.weight;
  }
  return weights > 0 ? sum / weights : null;
}
