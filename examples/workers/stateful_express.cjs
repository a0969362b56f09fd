// Counters that survive crashes, with Express. `add` with {"key","by"} returns {"count"}, and `reset` deletes one.
//
// nats-ring dev --state -- node stateful_express.cjs
const express = require("express");

const app = express().use(express.json());

app.get("/health", (_, response) => response.json({ operations: ["add", "reset"] }));

app.post("/call/add", (request, response) => {
  /** @type {{state: number | null, body?: {by?: unknown}}} */
  const { state, body } = request.body;
  if (!Number.isSafeInteger(body?.by)) return response.status(400).json("by must be an integer");

  // An unreadable state is the worker's failure. With a 4xx status, retries would fail even after a repair.
  if (!Number.isInteger(state ?? 0)) return response.status(500).json("the state is not an integer");

  const count = (state ?? 0) + Number(body?.by);
  return response.json({ state: count, reply: { count } });
});

app.post("/call/reset", (_, response) => response.json({ clear: ["state"] }));

app.listen(Number(process.env.PORT ?? 9000), "127.0.0.1");
