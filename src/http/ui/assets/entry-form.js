// Fills in and reads the fields of the entry dialog.

/** @import { Content, Entry } from "./entries.js" */
import { byId, facts, field, render } from "./dom.js";
import { toBase64 } from "./entries.js";
import { bytes, duration, visibleKey } from "./format.js";

/** @type {Record<string, number>} */
const UNIT_SECONDS = { ms: 0.001, s: 1, m: 60, min: 60, h: 3600, d: 86400 };

/** @param {Uint8Array} value @returns {string | null} Null if a text field would change or hide some of the bytes. */
function asText(value) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(value);
    return /[^\P{Cc}\t\n]/u.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** @param {boolean} isBase64 @returns {Uint8Array} */
function typedValue(isBase64) {
  const text = field("entry-value").value;
  if (!isBase64) return new TextEncoder().encode(text);
  try {
    return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
  } catch {
    throw new Error("The value is not valid base64.");
  }
}

/**
 * Converts the value after a click on the base64 checkbox, or throws.
 * @returns {void}
 */
export function convertValue() {
  const text = field("entry-base64").checked ? toBase64(typedValue(false)) : asText(typedValue(true));
  if (text === null) throw new Error("This value can only be edited in base64.");
  field("entry-value").value = text;
}

/** @returns {Content} */
export const typedContent = () => ({
  value: typedValue(field("entry-base64").checked),
  contentType: field("entry-type").value.trim(),
  tags: field("entry-tags").value.split("\n").filter(Boolean),
});

/**
 * The field is for text, because a number field would silently turn `1h` into `1`.
 * @returns {number | "none" | undefined} Seconds. Missing if the field is empty.
 */
export function typedTtl() {
  const text = field("entry-ttl").value.trim();
  if (text === "") return undefined;
  if (text.toLowerCase() === "none") return "none";
  const [, amount, unit = "s"] = text.match(/^(\d+(?:\.\d+)?)\s*([a-z]+)?$/) ?? [];
  const seconds = Number(amount) * UNIT_SECONDS[unit];
  if (seconds > 0 && Number.isFinite(seconds)) return seconds;
  throw new Error('Not saved: the TTL must be a positive duration such as 90s, 30m, 1h or 7d, or "none".');
}

/** @param {boolean} isLocked @returns {void} */
export function lockForm(isLocked) {
  for (const id of ["entry-value", "entry-type", "entry-ttl", "entry-tags"]) field(id).readOnly = isLocked;
}

/**
 * @param {string | undefined} key Missing if the user is to type it.
 * @param {Entry | null | undefined} entry Null for a new entry, and missing until it has been read.
 * @returns {void}
 */
export function fillForm(key, entry) {
  const value = entry?.value ?? new Uint8Array();
  const text = asText(value);
  render("entry-title", entry === null ? "New entry" : "Entry");
  render(
    "entry-facts",
    entry &&
      facts({
        Version: entry.version,
        TTL:
          entry.ttlSeconds === null
            ? "none"
            : duration(entry.ttlSeconds) + (entry.slides ? ", renewed by each use" : ""),
        Size: bytes(value.length),
        Partition: String(entry.partition),
        Tags: !entry.tags && "unknown, because the owner runs an older version; saving would remove them",
      }),
  );
  field("entry-key").value = visibleKey(key ?? "");
  field("entry-key").readOnly = key !== undefined;
  field("entry-value").value = text ?? toBase64(value);
  field("entry-base64").checked = text === null;
  field("entry-type").value = entry?.contentType ?? "text/plain";
  field("entry-ttl").value = "";
  field("entry-ttl").placeholder = entry ? "unchanged" : "the ring's default, if any";
  field("entry-tags").value = entry?.tags?.join("\n") ?? "";
  byId("entry-fields").hidden = entry === undefined;
  byId("entry-save").hidden = field("entry-save").disabled = entry !== null && !entry?.tags;
  byId("entry-reload").hidden = key === undefined;
  byId("entry-delete").hidden = !entry;
}
