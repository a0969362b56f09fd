// Counters that survive crashes, with Node.js only. `add` with {"key","by"} returns {"count"}, and `reset` deletes one.
// With --consume, messages with {"by"} arrive in batches, and are added in the same way.
//
// nats-ring dev --state -- node stateful.js
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

/** @typedef {{key: string, state: number | null, body?: {by?: unknown}}} Turn */

/** @type {(path: string, turn: Turn) => [number, unknown]} */
function handle(path, { state, body }) {
  if (path === "/health") return [200, { operations: ["add", "reset"], batch: 500 }];
  if (path === "/call/reset") return [200, { clear: ["state"] }];
  if (!Number.isSafeInteger(body?.by)) return [400, "by must be an integer"];

  // An unreadable state is the worker's failure. With a 4xx status, retries would fail even after a repair.
  if (!Number.isInteger(state ?? 0)) return [500, "the state is not an integer"];

  const count = (state ?? 0) + Number(body?.by);
  return [200, { state: count, reply: { count } }];
}

/** One failure fails the batch, and the sidecar then finds its message. @type {(turns: Turn[]) => [number, unknown]} */
function handleBatch(turns) {
  const responses = turns.map((turn) => handle("/call/add", turn));
  const failure = responses.find(([status]) => status !== 200);

  return failure ?? [200, responses.map(([, result], index) => Object.assign({ key: turns[index].key }, result))];
}

createServer(async (request, response) => {
  const [status, result] = await text(request)
    .then((body) => JSON.parse(body || "{}"))
    .then((json) => (request.url === "/messages" ? handleBatch(json) : handle(String(request.url), json)))
    .catch((error) => [500, String(error)]);

  response.statusCode = Number(status);
  response.setHeader("Content-Type", "application/json").end(JSON.stringify(result));
}).listen(Number(process.env.PORT ?? 9000), "127.0.0.1");
