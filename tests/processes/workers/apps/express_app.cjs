// A counter as an Express user would write it. A call can block the event loop, or wait without blocking it.
const { randomUUID } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const express = require("express");

const instance = randomUUID();
const partitions = new Map();
const app = express();

app.use(express.json());
app.use((request, response, next) => {
  request.partition = Number(request.get("Ring-Partition"));
  response.set("Ring-Instance", instance);
  next();
});

app.get("/health", (_, response) => response.json({ operations: ["add"], hooks: ["own", "snapshot", "restore"] }));

app.post("/own", (request, response) => {
  for (const grant of request.body.grants) if (grant.fresh) partitions.set(grant.partition, {});
  response.json({});
});

app.post("/snapshot", (request, response) => response.json(partitions.get(request.partition)));

app.post("/restore", (request, response) => {
  partitions.set(request.partition, { ...request.body });
  response.json({});
});

app.post("/call/add", async (request, response) => {
  const { key, by, seconds, blockSeconds } = request.body;
  const counts = partitions.get(request.partition);
  const count = (counts[key] ?? 0) + by;

  if (blockSeconds) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, blockSeconds * 1000);
  if (seconds) {
    console.log(`waiting for ${key}`);
    await sleep(seconds * 1000);
  }

  counts[key] = count;
  response.json({ count });
});

app.listen(Number(process.env.PORT), "127.0.0.1");
