// Adds up the "units" of each key's stream messages, with Node.js only. A turn takes many of a key's messages, and a
// batch takes the turns of many keys.
//
// nats-ring sidecar --state --consume USAGE --message-key token:2 --worker http://127.0.0.1:9000 -- node meter.js
const { createServer } = require("node:http");
const { json } = require("node:stream/consumers");

/** @typedef {{key: string, state: number | null, messages: {body?: {units?: unknown}}[]}} Turn */

/** @type {(turn: Turn) => {key: string, state: number}} */
function meter({ key, state, messages }) {
  let total = state ?? 0;

  for (const { body } of messages) {
    // The sidecar then repeats the messages one per turn, and so finds the bad one.
    if (!Number.isSafeInteger(body?.units)) throw new Error("units must be an integer");

    total += Number(body?.units);
  }

  return { key, state: total };
}

/** @type {(request: import("node:http").IncomingMessage) => Promise<unknown>} */
async function handle(request) {
  if (request.url === "/health") return { messages_per_turn: 500, batch: 500 };

  const turns = /** @type {Turn[]} */ (await json(request));
  return turns.map(meter);
}

createServer(async (request, response) => {
  try {
    const result = await handle(request);
    response.setHeader("Content-Type", "application/json").end(JSON.stringify(result));
  } catch (error) {
    response.writeHead(500).end(String(error));
  }
}).listen(Number(process.env.PORT ?? 9000), "127.0.0.1");
