// Formats numbers and times for people, and builds the console's addresses.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

export function bytes(count) {
  const power = Math.min(UNITS.length - 1, Math.floor(Math.log2(Math.max(1, count)) / 10));
  const value = count / 1024 ** power;
  return `${power === 0 || value >= 100 ? Math.round(value) : value.toFixed(1)} ${UNITS[power]}`;
}

export const number = (value) =>
  value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });

export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

/** Formats a count of blobs. A multipart object has one for each part. */
export const blobs = ({ blobs: count, bytes: size }) =>
  `${number(count)} ${count === 1 ? "object or part" : "objects or parts"} (${bytes(size)})`;

export const micros = (us) => (us >= 1e6 ? `${number(us / 1e6)} s` : `${number(us / 1000)} ms`);

export function duration(seconds) {
  if (seconds >= 2 * 86400) return `${Math.round(seconds / 86400)} d`;
  if (seconds >= 2 * 3600) return `${Math.round(seconds / 3600)} h`;
  if (seconds >= 2 * 60) return `${Math.round(seconds / 60)} min`;
  return `${Math.round(seconds)} s`;
}

export const time = (text) =>
  new Date(text).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });

export const exactTime = (text) =>
  new Date(text).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });

/** Converts a time to the value of an input of the type datetime-local. */
export function localTime(text) {
  const date = new Date(text);
  return new Date(date - date.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

/** Returns the address of a page. Empty parameters are left out. */
export function href(page, parameters = {}) {
  const query = new URLSearchParams(
    Object.entries(parameters).filter(([, value]) => value),
  ).toString();
  return query ? `#/${page}?${query}` : `#/${page}`;
}

/** Splits a list that a user has typed. */
export const words = (text) => text.split(/[\s,]+/).filter(Boolean);
