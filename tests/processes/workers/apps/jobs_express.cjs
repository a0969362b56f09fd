// Jobs on Express, for `stateful/job_frameworks.rs`.
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const express = require("express");

const HEALTH = { operations: ["run"], reads: ["view"], jobs: { sleep: 10, stream: 10 }, nulls: "ignore" };
const app = express().use(express.json());

app.get("/health", (_, response) => response.json(HEALTH));
app.post("/call/run", ({ body: turn }, response) => response.json(turn.body));
app.post("/call/view", ({ body: turn }, response) => response.json({ reply: turn.jobs?.job.progress }));
app.post("/result", ({ body: turn }, response) => response.json({ state: turn }));

app.post("/job/sleep", async ({ body: job }, response) => {
  await sleep(job.body.seconds * 1000);
  response.json({ result: job.attempt });
});

app.post("/job/stream", async ({ body: job }, response) => {
  for (let step = 1; step <= job.body.steps && !response.closed; step++) {
    response.write(JSON.stringify({ progress: step }));
    await sleep(100);
  }

  fs.writeFileSync(`${process.env.CONTROL}/${job.key}`, "");
  if (job.attempt <= job.body.failures) throw new Error("on purpose");

  response.end(JSON.stringify({ result: job.attempt }));
});

app.listen(process.env.PORT, "127.0.0.1");
