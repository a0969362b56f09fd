// Reads and writes cache entries. Values stay bytes, because parsing JSON would round its large numbers.

/** @import { Options } from "./api.js" */
/** @import { Overview } from "./types.js" */
import { hasCode, postJson, request, requestJson } from "./api.js";

/** Marks an entry whose TTL each use renews, for as long as the ring's default TTL is sliding. */
const SLIDING_TAG = "ring:sliding";
const FROM_OWNER = { "Read-From": "owner" };
const BYTE_ORDER_MARK = [0xef, 0xbb, 0xbf];
const TTL_MAX_SECONDS = 10 * 365 * 86400;

/**
 * @typedef {object} Entry
 * @property {Uint8Array} value
 * @property {string} version
 * @property {string} contentType
 * @property {string[] | null} tags Null if the owner is of version 0.2, which does not report them.
 * @property {number | null} ttlSeconds
 * @property {boolean} slides
 * @property {number} partition
 */

/** @typedef {{value: Uint8Array, contentType: string, tags: string[]}} Content */
/** @typedef {number | "default" | "none"} Ttl */
/**
 * @typedef {{version: string, content_type: string, ttl: number | null, partition: number,
 *   tags: string[] | null}} Metadata
 */

/** @param {Uint8Array} bytes @returns {string} */
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/**
 * The key is in the query, because browsers and proxies change a path with `..` or `//` into another key's.
 * @param {string} key
 * @param {Record<string, string>} [parameters]
 * @returns {string}
 */
const urlOf = (key, parameters) => `v1/keys/?${new URLSearchParams({ key, ...parameters })}`;

/**
 * A proxy may have made the ETag weak.
 * @param {{headers: Headers}} response
 * @returns {string | undefined}
 */
const versionOf = ({ headers }) => headers.get("ETag")?.match(/\d+\.\d+/)?.[0];

/**
 * Browsers resend a request by themselves when a reused connection closes. `crypto.randomUUID` would need HTTPS.
 * @returns {string}
 */
const newRequestId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** @param {string} url @param {Options} options @returns {ReturnType<typeof request>} */
const writeOnce = (url, options) =>
  request(url, { ...options, headers: { ...options.headers, "Idempotency-Key": newRequestId() } });

/** @param {unknown} error @returns {null} */
function nullIfMissing(error) {
  if (hasCode(error, "not_found")) return null;
  throw error;
}

/** @param {string} key @returns {Promise<Metadata | null>} */
const inspect = (key) =>
  requestJson(urlOf(key, { command: "inspect" }), { method: "POST", headers: FROM_OWNER }).catch(nullIfMissing);

/** @returns {Promise<Overview>} */
const ringSettings = () => requestJson("v1/overview");

/** @param {Metadata} metadata @returns {Promise<boolean>} */
const slides = async ({ tags }) => Boolean(tags?.includes(SLIDING_TAG)) && (await ringSettings()).sliding;

/** @param {string} key @param {number} attempts @returns {Promise<Entry | null>} */
export async function readEntry(key, attempts = 3) {
  const response = await request(urlOf(key), { headers: FROM_OWNER }).catch(nullIfMissing);
  const metadata = response && (await inspect(key));
  if (!response || !metadata) return null;
  // If writes keep coming between the two requests, the older version makes a save fail.
  const version = versionOf(response) ?? metadata.version;
  if (version !== metadata.version && attempts > 1) return readEntry(key, attempts - 1);
  return {
    value: response.body,
    version,
    contentType: metadata.content_type,
    tags: metadata.tags && metadata.tags.filter((tag) => tag !== SLIDING_TAG),
    ttlSeconds: metadata.ttl,
    slides: await slides(metadata),
    partition: metadata.partition,
  };
}

/** @param {string} key @returns {Promise<string | undefined>} */
export const currentVersion = async (key) => (await inspect(key))?.version;

/** @param {string} key @returns {Promise<Ttl>} The TTL with which a write keeps the entry's expiry. */
export async function currentTtl(key) {
  const metadata = await inspect(key);
  if (metadata?.ttl == null) return "none";
  // A TTL of 0 would mean the default.
  return (await slides(metadata)) ? "default" : Math.max(metadata.ttl, 0.001);
}

/**
 * Sets or removes the TTL without writing the value, which would also reach a backing database.
 * @param {string} key
 * @param {number | "none"} ttl
 * @param {string} version
 * @returns {Promise<unknown>}
 */
export function changeTtl(key, ttl, version) {
  const url = urlOf(key, ttl === "none" ? { command: "persist" } : { command: "touch", ttl: String(ttl) });
  return writeOnce(url, { method: "POST", headers: { "If-Match": `"${version}"` } });
}

/**
 * @param {string} key
 * @param {Content} content
 * @param {number | undefined} ttl
 * @param {string | undefined} version
 * @returns {Promise<string | undefined>} The new version.
 */
async function store(key, { value, contentType, tags }, ttl, version) {
  // The node would remove the byte order mark of JSON too, but then return no version.
  const isJson = /^(application\/|[^;]*\+)json\s*(;|$)/i.test(contentType);
  while (isJson && BYTE_ORDER_MARK.every((byte, index) => byte === value[index]))
    value = value.subarray(BYTE_ORDER_MARK.length);
  // Only a PUT can carry the largest values, but it relabels a form that looks like JSON and cannot carry every tag.
  const mayBeRelabelled = /x-www-form/i.test(contentType) && /^\s*[[{"]/.test(new TextDecoder().decode(value));
  if (mayBeRelabelled || tags.some((tag) => /[^!-~]|[,"]/.test(tag))) {
    const fields = { key, tags, ttl, value: toBase64(value), encoding: "base64", content_type: contentType };
    const condition = version ? { if_version: version } : { if_absent: true };
    return (await postJson("set", { ...fields, ...condition, request_id: newRequestId() })).version;
  }
  /** @type {Record<string, string>} */
  const headers = version ? { "If-Match": `"${version}"` } : { "If-None-Match": "*" };
  if (tags.length > 0) headers["Cache-Tag"] = tags.join(",");
  const url = urlOf(key, { content_type: contentType, ...(ttl && { ttl: String(ttl) }) });
  return versionOf(await writeOnce(url, { method: "PUT", headers, body: value.slice() }));
}

/**
 * Fails with `precondition_failed` unless the key has this version or, without a version, does not exist.
 * @param {string} key
 * @param {Content} content
 * @param {Ttl} ttl
 * @param {string | undefined} version
 * @returns {Promise<unknown>}
 */
export async function writeEntry(key, content, ttl, version) {
  if (typeof ttl === "number") return store(key, content, ttl, version);
  if (ttl === "default") return store(key, content, undefined, version);
  // A write cannot opt out of the ring's or a database's default TTL, so a second step removes it. That step may fail,
  // and an entry that is in no database must not expire then.
  const written = await store(key, content, (await ringSettings()).default_ttl ? TTL_MAX_SECONDS : undefined, version);
  try {
    if ((await inspect(key))?.ttl != null) await changeTtl(key, "none", written ?? "");
  } catch (cause) {
    throw new Error("The value is saved, but it may have a TTL. Reload it, and check the TTL.", { cause });
  }
}

/** @param {string} key @param {string} version @returns {Promise<unknown>} */
export const deleteEntry = (key, version) =>
  writeOnce(urlOf(key), { method: "DELETE", headers: { "If-Match": `"${version}"` } });
