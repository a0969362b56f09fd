// Workers and consumer lag.
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { Site, audit, eventually, freePort, shows } = require("./site.cjs");

test("a ring of sidecars shows lag and failed workers in place of keys", async (t) => {
  const site = await Site.start(t);
  await eventually(() => site.nats("stream", "add", "ORDERS", "--subjects", "orders.*", "--defaults"));
  site.run("prepare-stream", "ORDERS");
  const [workers, nodes] = [[], []];
  for (const name of ["w1", "w2"]) {
    const port = await freePort();
    workers.push(
      site.spawn("python3", ["examples/workers/consumer.py"], { PORT: port, DATABASE: `${site.folder}/totals.db` }),
    );
    nodes.push(await site.node(name, "sidecar", "--worker", `http://127.0.0.1:${port}`, "--consume", "ORDERS"));
  }
  const page = await site.open(nodes[0].url);
  await shows(page, "#worker-table", /w1 up 32 ORDERS 0 .*w2 up 32 ORDERS 0 /);
  assert.ok(await page.isHidden("#keys"));

  site.nats("pub", "orders.alice", "not JSON", "--count", "7");
  const { partition } = await nodes[0].json("/owner?key=alice");
  await shows(page, "#worker-table", new RegExp(`ORDERS 7 .*#${partition} by 7`));
  await shows(page, "#charts", /Consumer lag 7 messages/);

  await workers[0].kill();
  await shows(page, "#worker-table", /w1 down .*w2 up 64/);
  await shows(page, "#alerts", /service-down w1: .*What to do: read the worker's log/);
  await shows(page, "#health", /Degraded/);
  await shows(page, "#node-table", /w1 withdrawn/);
  await audit(page, "sidecar");
  await workers[1].kill();
  await shows(page, "#health", /Unavailable 64 of 64 partitions have no serving owner/);
  await shows(page, "#node-counts", /^2 withdrawn$/);
  await nodes[0].json("/v1/call/total", { key: "alice" });
  await eventually(async () =>
    assert.ok((await nodes[0].json("/v1/history")).samples.some((sample) => sample.failures_per_second > 0)),
  );
});
