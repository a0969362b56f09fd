// A stateful worker that counts each key's numbered messages, and those that were repeated or out of order.
const http = require("node:http");
const { json } = require("node:stream/consumers");

// Slower than the publisher, so that each fault meets running messages.
const DELAY_MS = 30;

async function respond(request, response) {
  if (request.method === "GET") {
    response.end("{}");
    return;
  }

  const { state, body } = await json(request);
  const { count, misplaced } = state ?? { count: 0, misplaced: 0 };
  const next = { count: count + 1, misplaced: misplaced + Number(body !== count) };

  setTimeout(() => response.end(JSON.stringify({ state: next })), DELAY_MS);
}

http
  .createServer((request, response) => respond(request, response).catch(() => response.destroy()))
  .listen(Number(process.env.PORT), "127.0.0.1");
