// Calls and watches from a browser. The worker must reject with `{"error":{"message"}}`, as the ring does.

const RETRY_MS = 1000;
const ATTEMPTS = 15;
const ATTEMPT_TIMEOUT_MS = 10_000;

/**
 * Retries with one Idempotency-Key, so that the call takes effect once even if a node dies during it.
 * @param {string} operation @param {string} key @param {unknown} body @param {string} user
 * @returns {Promise<unknown>} The reply.
 */
export async function call(operation, key, body, user) {
  const url = `v1/call/${operation}?${new URLSearchParams({ key })}`;
  const id = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const request = { method: "POST", headers: { "Idempotency-Key": id, "X-User": user }, body: JSON.stringify(body) };

  for (let attempt = 1; attempt <= ATTEMPTS; attempt++) {
    const signal = AbortSignal.timeout(ATTEMPT_TIMEOUT_MS);
    const response = await fetch(url, { ...request, signal }).catch(() => undefined);
    const json = await response?.json().catch(() => undefined);
    if (response?.ok && json !== undefined) return json;

    if (response && response.status >= 400 && response.status < 500 && response.status !== 429) {
      throw new Error(json?.error?.message ?? `The request failed with status ${response.status}.`);
    }

    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }

  throw new Error("The auction does not respond. Your request may still have taken effect.");
}

/**
 * @template Reply
 * @param {string} operation @param {string} key
 * @param {(reply: Reply) => void} onReply @param {(message: string) => void} onProblem
 * @returns {void}
 */
export function watch(operation, key, onReply, onProblem) {
  /** @returns {EventSource} */
  function connect() {
    const events = new EventSource(`v1/watch/${operation}?${new URLSearchParams({ key })}`);
    events.onmessage = (event) => onReply(JSON.parse(event.data));
    events.addEventListener("rejected", (event) => onProblem(JSON.parse(event.data).error.message));
    events.addEventListener("failed", () => onProblem("Waiting for the auction…"));
    events.onerror = () => onProblem("Reconnecting…");

    return events;
  }

  let events = connect();

  // A browser has six HTTP/1.1 connections for all tabs. It reconnects by itself, except after an error status.
  setInterval(() => {
    if (document.hidden) events.close();
    else if (events.readyState === EventSource.CLOSED) events = connect();
  }, RETRY_MS);
}
