// Serves the auction to its sidecar. docs/guides/auction.md explains it. To start it:
//   nats-ring dev --state --site examples/auction/public -- --forward-headers x-user --pass-status \
//     -- node examples/auction/worker.ts
import { type IncomingMessage, createServer } from "node:http";
import { basename } from "node:path";
import { text } from "node:stream/consumers";

import { Rejection, health, kinds } from "./auction.ts";

async function handle(request: IncomingMessage): Promise<unknown> {
  if (request.url === "/health") return health;

  const turn: { key: string } = JSON.parse(await text(request));
  const [kind] = turn.key.split(":");
  const operation = basename(String(request.url));

  const handler = kinds.get(kind)?.[operation];
  if (!handler) throw new Rejection(`This kind of key has no operation ${operation}.`);

  // The kind determines the type of the state, and the handlers of calls check their bodies.
  return handler(turn as never);
}

createServer(async (request, response) => {
  const respond = (status: number, body: unknown): void => {
    response.writeHead(status, { "Content-Type": "application/json" }).end(JSON.stringify(body));
  };

  try {
    respond(200, await handle(request));
  } catch (error) {
    if (error instanceof Rejection) return respond(400, { error: { message: error.message } });

    console.error(error);
    respond(500, {});
  }
}).listen(Number(process.env.PORT), "127.0.0.1");
