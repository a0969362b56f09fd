// A worker that counts messages, for workers.py: `node counting_worker.js PORT BATCH [--state]`. It prints its count
// when that changes. GET /delays returns the microseconds since the `at` of each message that had one.
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

const [port, batch] = process.argv.slice(2).map(Number);
const hasState = process.argv.includes("--state");
/** @type {number[]} */
const delays = [];
let handled = 0;
let printed = -1;

/** @param {{key?: string, state?: number | null, body?: {at?: number}}} message @returns {unknown} */
function handle({ key, state, body }) {
  handled += 1;
  if (body?.at) delays.push(Number(process.hrtime.bigint() / 1000n) - body.at);

  return { key, state: (state ?? 0) + 1 };
}

/** @param {string | undefined} path @param {string} body @returns {unknown} */
function respond(path, body) {
  if (path === "/health") return { batch, hooks: hasState ? [] : ["message"] };
  if (path === "/delays") return delays.splice(0);
  if (path === "/message") return handle(hasState ? JSON.parse(body) : { body: body[0] === "{" && JSON.parse(body) });

  const results = JSON.parse(body).map(handle);
  return hasState ? results : null;
}

setInterval(() => {
  if (printed !== handled) console.log(handled);
  printed = handled;
}, 10);

createServer(async (request, response) => {
  const result = respond(request.url, await text(request));
  response.setHeader("Ring-Instance", process.pid).end(JSON.stringify(result));
}).listen(port, "127.0.0.1");
