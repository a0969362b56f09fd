// The cart of typed_app.py, with Express and a class whose fields default to null. Its timers block the only thread.
const { writeSync } = require("node:fs");
const express = require("express");

class Result {
  state = null;
  reply = null;
  timer = null;
  publish = null;
  clear = null;

  constructor(fields) {
    Object.assign(this, fields);
  }
}

const handlers = {
  add: ({ state, body }) => ({
    state: { items: [...(state?.items ?? []), body.item], balance: (state?.balance ?? 0) + body.by },
  }),
  arm: ({ body }) => ({ timer: body.seconds }),
  // JSON.stringify turns NaN into null.
  look: () => ({ timer: NaN }),
  forget: () => ({ clear: ["state", "timer"] }),
};

express()
  .use(express.json())
  .get("/health", (_, response) => response.json({ operations: Object.keys(handlers), nulls: "ignore" }))
  .post("/timer", ({ body: { state } }, response) => {
    if (state === "repaired") return response.json({ state: "fired" });

    writeSync(2, "the timer hangs\n");
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0);
  })
  .post("/call/:name", (request, response) => response.json(new Result(handlers[request.params.name](request.body))))
  .listen(Number(process.env.PORT), "127.0.0.1");
