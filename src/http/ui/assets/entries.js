// Reads and writes cache entries. Values stay bytes, because parsing JSON would round its large numbers.

import { hasCode, postJson, request, requestJson } from "./api.js";

/** The ring gives this tag to an entry whose TTL is renewed by each use. */
const SLIDING_TAG = "ring:sliding";
const FROM_OWNER = { "Read-From": "owner" };

/**
 * @typedef {object} Entry
 * @property {string} key
 * @property {Uint8Array} value
 * @property {string} version
 * @property {string} contentType
 * @property {string[] | null} tags Null if the owner is of version 0.2, which does not report them.
 * @property {number | null} ttlSeconds
 * @property {boolean} slides
 * @property {number} partition
 */

/** @typedef {{key: string, value: Uint8Array, contentType: string, tags: string[], ttl: number | "default" | "none"}} Draft */

/** @param {Uint8Array} bytes @returns {string} */
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** @param {string} key @returns {string} */
function pathOf(key) {
  // Browsers remove these two from a path, even if they are escaped.
  if (key === "." || key === "..") throw new Error("A browser cannot request this key. Use the nats-ring command.");
  return `v1/keys/${encodeURIComponent(key)}`;
}

/** A proxy may have made the ETag weak. @param {{headers: Headers}} response @returns {string | undefined} */
const versionOf = ({ headers }) => headers.get("ETag")?.match(/\d+\.\d+/)?.[0];

/** @param {unknown} error @returns {null} */
function nullIfMissing(error) {
  if (hasCode(error, "not_found")) return null;
  throw error;
}

/**
 * @param {string} key
 * @returns {Promise<{version: string, content_type: string, ttl: number | null, partition: number,
 *   tags: string[] | null} | null>}
 */
const inspect = (key) => requestJson(`${pathOf(key)}/inspect`, { method: "POST", headers: FROM_OWNER }).catch(nullIfMissing);

/** @param {string} key @returns {Promise<Entry | null>} */
export async function readEntry(key) {
  const response = await request(pathOf(key), { headers: FROM_OWNER }).catch(nullIfMissing);
  const metadata = response && (await inspect(key));
  if (!response || !metadata) return null;
  return {
    key,
    value: response.body,
    // If a write came between the two requests, the older version makes a save fail.
    version: versionOf(response) ?? metadata.version,
    contentType: metadata.content_type,
    tags: metadata.tags && metadata.tags.filter((tag) => tag !== SLIDING_TAG),
    ttlSeconds: metadata.ttl,
    slides: Boolean(metadata.tags?.includes(SLIDING_TAG)),
    partition: metadata.partition,
  };
}

/** @param {string} key @returns {Promise<Draft["ttl"]>} The TTL with which a write keeps the entry's expiry. */
export async function currentTtl(key) {
  const metadata = await inspect(key);
  if (metadata?.ttl == null) return "none";
  // A TTL of 0 would mean the default.
  return metadata.tags?.includes(SLIDING_TAG) ? "default" : Math.max(metadata.ttl, 0.001);
}

/** @param {Draft} draft @param {string | undefined} version @returns {Promise<string | undefined>} The new version. */
async function store({ key, value, contentType, tags, ttl }, version) {
  const fields = { content_type: contentType, ...(typeof ttl === "number" && { ttl }) };
  // Only JSON can carry every tag, and only a PUT the largest values.
  if (tags.some((tag) => /[^!-~]|[,"]/.test(tag))) {
    const condition = version ? { if_version: version } : { if_absent: true };
    return (await postJson("set", { key, tags, value: toBase64(value), encoding: "base64", ...fields, ...condition })).version;
  }
  const query = new URLSearchParams(Object.entries(fields).map(([name, field]) => [name, String(field)]));
  /** @type {Record<string, string>} */
  const headers = version ? { "If-Match": `"${version}"` } : { "If-None-Match": "*" };
  if (tags.length > 0) headers["Cache-Tag"] = tags.join(",");
  return versionOf(await request(`${pathOf(key)}?${query}`, { method: "PUT", headers, body: value.slice() }));
}

/**
 * Fails with `precondition_failed` unless the key has this version or, without a version, does not exist.
 * @param {Draft} draft @param {string | undefined} version @returns {Promise<void>}
 */
export async function writeEntry(draft, version) {
  const { key, ttl } = draft;
  const written = await store(draft, version);
  // A write cannot opt out of the ring's default TTL.
  try {
    if (ttl === "none" && (await inspect(key))?.ttl != null) {
      await request(`${pathOf(key)}/persist`, { method: "POST", headers: { "If-Match": `"${written}"` } });
    }
  } catch (cause) {
    throw new Error("The value is saved, but it may have the ring's default TTL. Reload it.", { cause });
  }
}

/** @param {string} key @returns {Promise<void>} */
export const deleteEntry = (key) => requestJson(`delete?${new URLSearchParams({ key })}`, { method: "DELETE" });
