// Numbers and times in the words of a reader.

const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const fraction = new Intl.NumberFormat('en', { maximumSignificantDigits: 2 });
const clocks = new Intl.DateTimeFormat('en-GB', { timeStyle: 'long' });
const days = new Intl.DateTimeFormat('en-GB', { dateStyle: 'medium' });
const DAY = 86_400_000;

export const NONE = '–';

export function count(value) {
  return value == null ? NONE : whole.format(value);
}

/** A number of something a second. */
export function rate(value) {
  if (value == null) return NONE;
  return value > 0 && value < 10 ? fraction.format(value) : whole.format(value);
}

export function latency(ms) {
  if (ms == null) return NONE;
  return ms >= 1000 ? `${fraction.format(ms / 1000)} s` : `${ms < 10 ? fraction.format(ms) : whole.format(ms)} ms`;
}

/** A share from 0 to 1. */
export function percent(share) {
  return `${share > 0 && share < 0.1 ? fraction.format(share * 100) : whole.format(share * 100)} %`;
}

export function span(ms) {
  if (ms == null) return NONE;
  for (const [unit, size] of [['d', DAY], ['h', 3_600_000], ['min', 60_000]]) {
    if (ms >= 2 * size) return `${Math.floor(ms / size)} ${unit}`;
  }
  return `${Math.max(0, Math.round(ms / 1000))} s`;
}

/** What the node's clock is ahead of the reader's. */
let aheadMs = 0;

/** Takes the node's time, which is in whole seconds. */
export function setClock(at) {
  const ahead = Date.parse(at) + 500 - Date.now();
  aheadMs = Math.abs(ahead) > 2000 ? ahead : 0;
}

/** By the node's clock, as all times that it tells. */
export const now = () => Date.now() + aheadMs;

export function ago(at) {
  return `${span(now() - Date.parse(at))} ago`;
}

export function daysUntil(at) {
  return Math.floor((Date.parse(at) - now()) / DAY);
}

/** The time where the reader is, with its zone; with its day unless that is today. A line breaks between the two at most. */
export function time(at) {
  const date = new Date(at);
  const clock = clocks.format(date).replaceAll(' ', '\u00a0');
  return date.toDateString() === new Date(now()).toDateString() ? clock : `${day(at)} ${clock}`;
}

export function day(at) {
  return days.format(new Date(at)).replaceAll(' ', '\u00a0');
}

export function size(bytes) {
  if (bytes >= 2 ** 20) return `${rate(bytes / 2 ** 20)} MiB`;
  return bytes < 1024 ? `${bytes} B` : `${rate(bytes / 1024)} KiB`;
}

export function plural(number, one, many = `${one}s`) {
  return `${count(number)} ${number === 1 ? one : many}`;
}
