// A consumer, with or without --state. The message of the key "slow" blocks its only thread for 3.7 s.
const express = require("express");

const app = express();
const neverChanges = new Int32Array(new SharedArrayBuffer(4));
const hooks = process.argv[2] === "--state" ? [] : ["message"];

app.use((_request, response, next) => {
  response.set("Ring-Instance", String(process.pid));
  next();
});

app.get("/health", (_request, response) => response.json({ hooks }));

app.post("/message", express.text({ type: () => true }), (request, response) => {
  if (request.body.includes("slow")) {
    Atomics.wait(neverChanges, 0, 0, 3700);
  }

  setTimeout(() => response.json({}), 500);
});

app.listen(process.env.PORT, "127.0.0.1");
