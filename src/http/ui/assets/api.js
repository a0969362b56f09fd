// Sends requests to the node that served the page.

/** Built by hand, because `fetch` rejects a URL with the user and password that the page's own may have. */
const BASE = location.origin + location.pathname;
/** Longer than the node's own deadline, so that its error arrives first. */
const TIMEOUT_MS = 30_000;

export class ApiError extends Error {
  /** @param {string} code @param {string} message */
  constructor(code, message) {
    super(message);
    this.code = code;
  }
}

/** @param {unknown} error @param {string} code @returns {boolean} */
export const hasCode = (error, code) => error instanceof ApiError && error.code === code;

/** @type {{token: string, onChallenge: (challenge: string) => void}} */
export const authentication = { token: "", onChallenge() {} };

/** @typedef {{method?: string, headers?: Record<string, string>, body?: BodyInit, timeoutMs?: number}} Options */

/**
 * Throws an `ApiError` unless the status is 2xx.
 * @param {string} path
 * @param {Options} options
 * @returns {Promise<{headers: Headers, body: Uint8Array}>}
 */
export async function request(path, { timeoutMs = TIMEOUT_MS, ...options } = {}) {
  const { token } = authentication;
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const signal = AbortSignal.timeout(timeoutMs);
  let response, body;
  try {
    response = await fetch(new URL(path, BASE), { ...options, headers, signal, cache: "no-store" });
    body = new Uint8Array(await response.arrayBuffer());
  } catch {
    throw new ApiError("no_response", "the node does not respond");
  }
  if (response.ok) return { headers: response.headers, body };
  if (response.status === 401 && token === authentication.token) {
    authentication.onChallenge(response.headers.get("WWW-Authenticate") ?? "");
  }
  const error = parse(body)?.error;
  throw error?.code ? new ApiError(error.code, error.message) : unexpected(`status ${response.status}`);
}

/** @param {string} path @param {Options} [options] @returns {Promise<any>} */
export async function requestJson(path, options) {
  const json = parse((await request(path, options)).body);
  if (!json) throw unexpected("a body that is not JSON");
  return json;
}

/** @param {string} path @param {unknown} body @returns {Promise<any>} */
export const postJson = (path, body) =>
  requestJson(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });

/** @param {string} content @returns {ApiError} */
const unexpected = (content) => new ApiError("no_response", `the node, or a proxy, responded with ${content}`);

/** @param {Uint8Array} body @returns {any} */
function parse(body) {
  try {
    return JSON.parse(new TextDecoder().decode(body));
  } catch {
    return null;
  }
}
