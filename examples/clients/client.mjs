// Uses the cache with the standard NATS client. Start a ring, then:
// npm install @nats-io/transport-node && node client.mjs
import { connect, headers, RequestError } from "@nats-io/transport-node";

/** @import { NatsConnection } from "@nats-io/transport-node" */
/** @typedef {{ code: string, message: string }} ErrorBody */
/** @typedef {{ found?: boolean, value?: unknown, permit?: string, error?: ErrorBody }} CacheResponse */

const ring = "cache-platform";
const partitions = 64;
const timeout = 6000; // milliseconds: longer than the node's own 5 s deadline

class Rejected extends Error {
  /**
   * @param {number} status
   * @param {ErrorBody} error
   */
  constructor(status, { code, message }) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/**
 * @param {NatsConnection} nc
 * @param {string} subject
 * @param {string} payload
 * @param {Record<string, string>} fields
 * @returns {Promise<CacheResponse>}
 */
async function request(nc, subject, payload = "", fields = {}) {
  const sent = headers();
  for (const [name, value] of Object.entries(fields)) sent.set(name, value);
  const reply = await nc.request(subject, payload, { timeout, headers: sent });
  /** @type {CacheResponse} */
  const response = reply.json();
  const status = reply.headers?.get("Nats-Service-Error-Code");
  if (status && response.error) throw new Rejected(Number(status), response.error);
  return response;
}

/**
 * FNV-1a (32 bit) of the key, or of its {tag}, modulo the number of partitions.
 * @param {string} key
 * @returns {number}
 */
function partition(key) {
  const tag = /^[^{]*\{([^}]+)\}/.exec(key);
  let hash = 0x811c9dc5;
  for (const byte of new TextEncoder().encode(tag ? tag[1] : key)) {
    hash = Math.imul(hash ^ byte, 0x01000193) >>> 0;
  }
  return hash % partitions;
}

/**
 * Returns the value. On a miss, one caller in the whole ring loads it while the others wait.
 * @param {NatsConnection} nc
 * @param {string} key
 * @param {() => Promise<unknown>} load
 * @returns {Promise<unknown>}
 */
async function getOrLoad(nc, key, load) {
  for (;;) {
    let got;
    try {
      got = await request(nc, `${ring}.get-or-load`, JSON.stringify({ key }));
    } catch (error) {
      if (!(error instanceof Rejected && error.code === "loading")) throw error;
      continue; // another caller is loading the value
    }
    if (!got.permit) return got.value; // undefined if the key is cached as not found
    let value;
    try {
      value = await load();
    } catch (error) {
      // If this fails, the permit expires by itself.
      await request(nc, `${ring}.give-up`, JSON.stringify({ key, if_version: got.permit })).catch(() => {});
      throw error;
    }
    const loaded = { key, value, ttl: 60, if_version: got.permit };
    try {
      await request(nc, `${ring}.set`, JSON.stringify(loaded));
    } catch (error) {
      // A failed condition means that the key was written during the load.
      if (!(error instanceof Rejected && error.code === "precondition_failed")) throw error;
    }
    return value;
  }
}

const nc = await connect({ servers: process.env.NATS_URL ?? "localhost:4222" });

// Through any node, with the key in the JSON.
await request(nc, `${ring}.set`, JSON.stringify({ key: "user:1", value: "Alice", ttl: 60 }));
console.log("any node:", (await request(nc, `${ring}.get`, JSON.stringify({ key: "user:1" }))).value);

// Key in the subject: one hop if the server has the subject mapping.
await request(nc, `${ring}.key.set.user:2`, "Bob", { "Nats-Ring-Ttl": "60" });
const { value } = await request(nc, `${ring}.key.get.user:2`);
await request(nc, `${ring}.key.delete.user:2`);
const { found } = await request(nc, `${ring}.key.get.user:2`);
console.log(`key in the subject: ${value}, then ${found ? "still there" : "nothing"}`);

// Partition computed by the client: one hop without a mapping.
const number = partition("user:1");
const response = await request(nc, `${ring}.p.${number}.get.user:1`);
console.log(`partition ${number}: ${response.value}`);

const slowQuery = async () => 42;
const values = [await getOrLoad(nc, "report", slowQuery), await getOrLoad(nc, "report", slowQuery)];
await request(nc, `${ring}.key.delete.report`);
console.log(`loaded once: ${values[0]}, then ${values[1]}`);

try {
  await request(nc, `${ring}.key.set.user:3`, "Carol", { "Nats-Ring-Ttl": "-1" });
} catch (error) {
  if (!(error instanceof Rejected)) throw error;
  console.log(`rejected: ${error.status} ${error.code}`);
}

try {
  await request(nc, "no-such-ring.key.get.user:1");
} catch (error) {
  if (!(error instanceof RequestError && error.isNoResponders())) throw error;
  console.log("no responders: not executed"); // TimeoutError: possibly executed
}

await nc.drain();
