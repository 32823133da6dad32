// Formatting helpers. These avoid Intl, whose initialization would delay the first render.

/** @import { Route } from 'trimtab-api' */

/** Placeholder for a missing value. */
export const NO_VALUE = '–';
/** 100% of traffic, in basis points. */
export const TOTAL_WEIGHT = 10_000;

/** @param {number} number */
export const count = (number) => String(Math.round(number)).replace(/\B(?=(\d{3})+$)/g, ',');

/** @type {(number: number, noun: string) => string} */
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

/** @param {number} basisPoints */
export const share = (basisPoints) => `${basisPoints / 100}%`;

/** @param {number} number */
const decimal = (number) => (number >= 10 ? count(number) : String(Number(number.toPrecision(2))));

/**
 * Formats a percentage without ever rounding a nonzero value to 0%.
 * @param {number | null} fraction
 */
export function percent(fraction) {
  if (fraction === null) return NO_VALUE;
  if (fraction > 0 && fraction < 0.0001) return '<0.01%';
  return `${Number((fraction * 100).toFixed(fraction < 0.1 ? 2 : 1))}%`;
}

/** @type {(part: number, whole: number) => number | null} */
export const ratio = (part, whole) => (whole > 0 ? part / whole : null);

/** @param {number} requests */
export const perSecond = (requests) => `${decimal(requests)}/s`;

/** @type {(requests: number, windowMs: number | null) => string} */
export const rate = (requests, windowMs) =>
  requests && windowMs ? perSecond((requests * 1000) / windowMs) : NO_VALUE;

/** @param {number | null} ms */
export function latency(ms) {
  if (ms === null) return NO_VALUE;
  return ms < 1000 ? `${decimal(ms)} ms` : `${decimal(ms / 1000)} s`;
}

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 2 * 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86_400) return `${Math.floor(seconds / 3600)} h`;
  return `${count(Math.floor(seconds / 86_400))} days`;
}

/** @param {number | null} windowMs The period that request counts cover. */
export const lastPeriod = (windowMs) => `last ${duration(windowMs ?? 0)}`;

/** @param {number} ms Unix time, to be formatted in the browser's time zone. */
export const timeOfDay = (ms) => new Date(ms).toTimeString().slice(0, 8);

/** @param {number} ms Unix time. */
export const date = (ms) => new Date(ms).toDateString().slice(4);

/** @param {number} size */
export function bytes(size) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(size, 1)) / 10));
  return `${decimal(size / 1024 ** power)} ${units[power]}`;
}

/** @param {Route} route */
export function weights(route) {
  const parts = Object.entries(route.weights).map(([group, weight]) => `${group} ${share(weight)}`);
  return parts.join(', ');
}

/** @param {string} name An enum value, such as `rolled_back`. */
export const label = (name) => name.charAt(0).toUpperCase() + name.slice(1).replace(/[_-]/g, ' ');

/** @param {string} text A server message. Not capitalized, since it may start with a name. */
export const sentence = (text) => (text === '' || /[.?!:]$/.test(text) ? text : `${text}.`);

/** @param {{actor: string, identity: string | null}} change */
export function author({ actor, identity }) {
  const verified = identity?.replace('spiffe://trimtab/', '');
  return verified && actor ? `${verified} (${actor})` : verified || actor;
}

/**
 * Describes a rule, for example "header x-tester is alice → v42".
 * @param {import('trimtab-api').Rule} rule
 */
export function ruleText({ condition, group, fallback }) {
  const named = condition?.header ?? condition?.cookie;
  const { exact, prefix } = named?.value ?? {};
  const test = exact ? `is ${exact}` : prefix ? `starts with ${prefix}` : 'is present';
  const subject = named
    ? `${condition?.header ? 'header' : 'cookie'} ${named.name} ${test}`
    : `path starts with ${condition?.path_prefix}`;
  return `${subject} → ${group}${fallback ? ' (falls back to weighted routing if no instance is ready)' : ''}`;
}

/** @param {import('trimtab-api').Route | null} route */
export const rulesText = (route) => route?.rules.map(ruleText).join('; ') || 'No rules';
