// A stateful worker that counts each key's numbered messages, and those that were repeated or out of order.
const http = require("node:http");
const { json } = require("node:stream/consumers");

// Slower than the publisher, so that each fault meets running messages.
const DELAY_MS = 30;

function handle({ key, state, body }) {
  const { count, misplaced } = state ?? { count: 0, misplaced: 0 };

  return { key, state: { count: count + 1, misplaced: misplaced + Number(body !== count) } };
}

async function respond(request, response) {
  if (request.method === "GET") {
    response.end(JSON.stringify({ batch: Number(process.env.BATCH ?? 0) }));
    return;
  }

  const received = await json(request);
  const result = request.url === "/messages" ? received.map(handle) : handle(received);

  setTimeout(() => response.end(JSON.stringify(result)), DELAY_MS);
}

http
  .createServer((request, response) => respond(request, response).catch(() => response.destroy()))
  .listen(Number(process.env.PORT), "127.0.0.1");
