// Formats numbers and keys for display.

/** @typedef {(value: number | null | undefined) => string} Format */

/** Stands for a value that is unknown or does not apply. */
export const NONE = "–";

const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

/** @type {Format} */
export const number = (value) => (value == null ? NONE : (value < 100 ? SHORT : WHOLE).format(value));

/** @type {Format} */
export const percent = (fraction) => (fraction == null ? NONE : `${number(fraction * 100)} %`);

/** @param {Record<string, number>} units The size of each unit, largest first. @returns {Format} */
function scaled(units) {
  return (value) => {
    if (value == null) return NONE;
    const sizes = Object.entries(units);
    const [unit, size] = sizes.find(([, size]) => value >= size) ?? sizes[sizes.length - 1];
    return `${number(value / size)} ${unit}`;
  };
}

export const bytes = scaled({ GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, B: 1 });
export const latency = scaled({ s: 1, ms: 1e-3, µs: 1e-6 });
export const duration = scaled({ d: 86400, h: 3600, min: 60, s: 1 });

/** @param {number} count @param {string} noun @param {string} plural @returns {string} */
export const counted = (count, noun, plural = `${noun}s`) => `${number(count)} ${count === 1 ? noun : plural}`;

/** Sorts node-2 before node-10. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

/**
 * Quotes a key that would otherwise look like another.
 * @param {string} key
 * @returns {string}
 */
export function visibleKey(key) {
  const invisible = /(?! )[\p{Cc}\p{Cf}\p{Z}]/gu;
  if (!/^[ "]| $/.test(key) && !key.match(invisible)) return key;
  return JSON.stringify(key).replace(invisible, (character) => `\\u{${character.codePointAt(0)?.toString(16)}}`);
}
