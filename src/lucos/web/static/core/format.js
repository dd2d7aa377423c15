/** Values as people read them. */

import { chosenOwner } from "./session.js";
import { otherSite } from "./site.js";

const FOR_ALL_SITES = ["join", "login", "user", "token", "quota", "--site"];
const CREATING = /^(--site \S+ )?(launch|run|plan|apply|job submit|disk create|image (import|pull)) /;

/** @param {number} value */
export const number = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 100 ? 1 : 0 });

/** @type {(amount: number, noun: string) => string} */
export const count = (amount, noun) => `${number(amount)} ${noun}${amount === 1 ? "" : "s"}`;

/** A natural order: shop2 comes before shop10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** @param {number} size */
export function bytes(size) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(size, 1)) / 10));
  return `${number(size / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** @param {number} sizeMib */
export const mib = (sizeMib) => bytes(sizeMib * 2 ** 20);

/** @type {(part: number, whole: number) => string} */
export const percent = (part, whole) => (whole ? `${Math.round((100 * part) / whole)}%` : "–");

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 90) return `${Math.round(Math.max(seconds, 0))} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

/** @param {number} timeS Unix time */
export const ago = (timeS, nowS = Date.now() / 1000) => `${duration(nowS - timeS)} ago`;

/** Local time, such as 2026-01-31 21:02:07, which is how Sweden writes it. @param {number} timeS */
export const dateTime = (timeS) => new Date(timeS * 1000).toLocaleString("sv");

/**
 * A command line that is safe to paste into a shell. Absent words are left out.
 * @param {(string | number | false | null | undefined)[]} words
 */
export function luc(...words) {
  return [
    "luc",
    ...(otherSite && !FOR_ALL_SITES.includes(String(words[0])) ? ["--site", otherSite] : []),
    ...words
      .filter((word) => word || word === 0)
      .map(String)
      .map(quoted),
    ...(chosenOwner.value && CREATING.test(words.join(" ")) ? ["--owner", chosenOwner.value] : []),
  ].join(" ");
}

/** @param {string} word */
function quoted(word) {
  if (/^[\w@%+=:,./-]+$/.test(word)) return word;
  if (!/[\x00-\x1f\x7f]/.test(word)) return `'${word.replaceAll("'", "'\\''")}'`;
  // A terminal would act on a pasted control character, even between quotes.
  const escaped = word.replace(
    /[\x00-\x1f\x7f'\\!]/g,
    (each) => `\\x${each.charCodeAt(0).toString(16).padStart(2, "0")}`,
  );
  return `$'${escaped}'`;
}
