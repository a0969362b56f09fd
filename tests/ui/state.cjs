// The state of stateful workers.
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { Site, audit, counts, eventually, freePort, shows } = require("./site.cjs");

test("a stateful ring lists, follows and deletes state, and shows a failed worker", async (t) => {
  const site = await Site.start(t);
  const [workers, nodes] = [[], []];
  for (const name of ["w1", "w2"]) {
    const port = await freePort();
    workers.push(site.spawn("python3", ["examples/workers/stateful.py"], { PORT: port }));
    nodes.push(await site.node(name, "sidecar", "--state", "--temporary", "--worker", `http://127.0.0.1:${port}`));
  }

  const odd = '.. <img src=x onerror=alert(1)>,"pending_messages":0,"state":';
  for (const key of [odd, ...Array.from({ length: 120 }, (_, number) => `cart:${number}`)]) {
    assert.deepEqual(await nodes[0].json("/v1/call/add", { key, by: 1 }), { count: 1 });
  }
  await fetch(`${nodes[0].url}/v1/call/add?${new URLSearchParams({ key: odd })}`, {
    method: "POST",
    body: '{"by":12345678901234567890}',
  });

  const page = await site.open(nodes[0].url);
  await shows(page, "#occupancy", /^121 keys with state$/);
  await shows(page, "#worker-table", /w1 up 32 w2 up 32/);
  await shows(page, "#durability", /but not a restart of all nodes\. For production: .*give w1 and w2 --data-dir/);
  await shows(page, "#capacity", /^Capacity: [\d.]+ KiB of [\d.]+ MiB used .*; the fullest partition, \d+, uses /);
  assert.ok(await page.isHidden("#keys"));

  await page.click("#state-search button");
  await counts(page, "#state-list tbody tr", 100);
  await page.click("#more-state");
  await shows(page, "#state-status", /^Found 121 keys\.$/);
  await audit(page, "state");

  await page.click("#state-list tbody tr:first-child button");
  await eventually(async () => assert.equal(await page.inputValue("#state-value"), "12345678901234567891"));
  assert.equal(await page.textContent("#state-key"), odd);
  await audit(page, "state-entry");

  const showsState = (text) => eventually(async () => assert.equal(await page.inputValue("#state-value"), text));
  site.run("state", "delete", odd);
  await shows(page, "#state-result", /^No state\.$/);
  await showsState("");

  site.run("state", "set", odd, "5");
  await showsState("5");

  const earlierButtons = await Promise.all(["#state-close", "#state-delete"].map((id) => page.locator(id).boundingBox()));
  await page.click("#state-delete");
  const confirm = await page.locator("#state-confirm").boundingBox();
  assert.ok(earlierButtons.every((box) => box.x + box.width <= confirm.x));
  await nodes[1].json("/v1/call/add", { key: odd, by: 1 });
  await showsState("6");
  assert.equal((await nodes[0].json("/v1/state?prefix=..")).keys.length, 1, "deleted without confirmation");
  await page.click("#state-confirm");
  await counts(page, "#state-list tbody tr", 120);
  assert.deepEqual((await nodes[0].json("/v1/state?prefix=..")).keys, []);

  await workers[0].kill();
  await shows(page, "#worker-table", /w1 down .* 0 w2 up 64/);
  await shows(page, "#occupancy", /^120 keys with state$/);
});

test("a stuck key is listed as failing, and shows its cause and its last turns", async (t) => {
  const site = await Site.start(t);
  const port = await freePort();
  site.spawn("python3", ["tests/processes/workers/stateful/scripted.py"], { PORT: port, CONTROL: site.folder });
  const worker = ["--worker", `http://127.0.0.1:${port}`];
  const node = await site.node("w1", "sidecar", "--state", "--temporary", "--publish", "seen.*", ...worker);

  const publish = [{ subject: "seen.<b>x</b>" }, { subject: "seen.y" }];
  await node.json("/v1/call/add", { key: "healthy", by: 1 });

  const send = [{ key: "stuck", operation: "add", body: "fail" }];
  const timers = { "<i>remind</i>": 3600, pending_messages: 3600, state: 3600 };
  const jobs = {
    "<i>draft</i>": { operation: "work", body: { chunks: ['{"progress":"<b>half</b>"}'], sleep: 3600 } },
    pay: { operation: "work", body: { status: 500, chunks: ["declined"], headers: { "Retry-After": 3600 } } },
  };
  const text = JSON.stringify({ state: 7, timer: 3600, timers, jobs, send, publish });
  await node.json("/v1/call/respond", { key: "stuck", text });

  await eventually(async () => {
    const { waiting } = await node.json("/v1/state/stuck");
    assert.equal(waiting.filter((work) => work.last_error).length, 2);
  });

  const page = await site.open(node.url);
  await page.check("#state-failing");
  await page.click("#state-search button");
  await shows(page, "#state-status", /^Found 1 key\.$/);
  const { waiting } = await node.json("/v1/state/stuck");
  assert.equal(await page.textContent('#state-list td[data-label="Error"]'), waiting.find((work) => work.last_error).last_error);

  await node.json("/v1/call/respond", { key: "stuck", text: "{}" });
  await page.click("#state-list tbody button");
  await shows(page, "#state-waiting", /publish seen\.<b>x<\/b> and 1 more Failed attempts \d+ Last error .+ Next attempt/);
  await shows(page, "#state-waiting", /send add from stuck Failed attempts/);
  await shows(page, "#state-jobs", /Job <i>draft<\/i> \(work\): running Progress "<b>half<\/b>"/);
  await shows(page, "#state-jobs", /Job pay \(work\): waiting Failed attempts 1 Last error .*declined Next attempt in/);
  await shows(page, "#state-facts", /Timer <i>remind<\/i> in /);
  await shows(page, "#state-turns", /call respond 1 ok/);
  await shows(page, "#state-turns", /send add from stuck \d+ internal/);
  assert.equal(await page.inputValue("#state-value"), "7");
  await audit(page, "state-stuck");

  // This key has nothing but a failing send.
  const toEmpty = [{ key: "empty", operation: "add", body: "fail" }];
  await node.json("/v1/call/respond", { key: "healthy", text: JSON.stringify({ send: toEmpty }) });
  await eventually(async () => assert.ok((await node.json("/v1/state/empty")).waiting[0].last_error));

  await page.click("#state-close");
  await page.click("#state-search button");
  await page.click('[data-state-key="empty"]');
  await page.click("#state-delete");
  await page.click("#state-confirm");
  await shows(page, "#state-result", /^Not deleted/);
  await counts(page, '[data-state-key="empty"]', 1);
});
