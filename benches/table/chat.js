// The chat room with which state_rates.py measures cursors. GET /totals returns the number of reads so far.
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

const HEALTH = { operations: ["say"], reads: ["messages"] };
const totals = { reads: 0 };

/** @typedef {{id: string, text: string}} Entry */
/** @typedef {{id: string, state: Entry[] | null, body: {text: string, cursor: string | null}}} Turn */

/** @type {(path: string, turn: Turn) => unknown} */
function handle(path, { id, state, body }) {
  if (path === "/health") return HEALTH;
  if (path === "/totals") return totals;

  const entries = state ?? [];
  if (path === "/call/say") return { state: [...entries, { id: id.slice(-16), text: body.text }] };

  totals.reads += 1;
  const start = entries.findIndex((entry) => entry.id === body.cursor) + 1;

  return { reply: { entries: entries.slice(start), cursor: entries.at(-1)?.id ?? null } };
}

createServer(async (request, response) => {
  const turn = JSON.parse((await text(request)) || "{}");

  response.setHeader("Content-Type", "application/json").end(JSON.stringify(handle(String(request.url), turn)));
}).listen(Number(process.env.PORT), "127.0.0.1");
