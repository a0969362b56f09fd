// Health, partitions, nodes, charts and events.
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { PHONE, Site, audit, counts, eventually, shows } = require("./site.cjs");

test("a ring in three zones", async (t) => {
  const site = await Site.start(t);
  // In this order, the page's node is not the coordinator, and does not watch the lease of the node that is killed.
  const nodes = [];
  for (const n of [2, 0, 1]) nodes[n] = await site.node(`node-${n + 1}`, "--zone", "abc"[n], "--journal", "1h");
  const page = await site.open(nodes[0].url, { permissions: ["clipboard-read", "clipboard-write"] });
  await shows(page, "#health", /Healthy 64 partitions served by 3 nodes$/);

  await t.test("shows the figures of the other nodes", async () => {
    await shows(
      page,
      "#node-table",
      /node-2 active (coordinator )?b 2[12] 0 0 0 % of [\d.,]+ [MG]iB [\d.]+ MiB [\d.]+ % 0 [\d.]+ s \d\.\d+\.\d/,
    );
    await nodes[1].json("/set", { key: "<b>hot</b>", value: 1 });
    const reads = setInterval(() => {
      for (const key of ["<b>hot</b>", "<b>hot</b>", "<b>hot</b>", "missing"]) nodes[1].json(`/get?key=${key}`);
    }, 40);
    try {
      await shows(page, "#hot-keys", /<b>hot<\/b> \d+ node-/);
      await shows(page, "#charts", /second (\d\d|1[01]\d)(\.\d)? 0 failed.* [µm]s mean .* Hit ratio 7[3-7].* MiB/);
    } finally {
      clearInterval(reads);
    }
    // Neither the page nor the nodes' background work counts as traffic.
    await shows(page, "#charts", /second 0 0 failed/);
  });

  await t.test("labels both latency lines while the ring is idle", async () => {
    await shows(page, "#charts", /Latency – mean – p99/);
  });

  await t.test("counts an entry with three replicas once", async () => {
    await shows(page, "#occupancy", /^1 entry; the fullest cache is at 0 %$/);
  });

  await t.test("counts the hits of replicas", async () => {
    const hits = async (node) => (await node.json("/stats")).cache.hits;
    for (const node of nodes) {
      const before = await hits(node);
      await node.json("/get?key=<b>hot</b>&read_from=nearest");
      assert.equal(await hits(node), before + 1);
    }
  });

  await t.test("highlights the partition of a typed key", async () => {
    const { partition, owner, epoch, in_sync } = await nodes[2].json("/owner?key=a%2Bb%20%26");
    await page.getByLabel("Find a key").fill("a+b &");
    await shows(
      page,
      "#partition-details",
      new RegExp(`^Partition ${partition} .*${owner} Epoch ${epoch} Replicas ${in_sync.join(", ")}`),
    );
    await counts(page, `[aria-label="Zone ${" abc"[owner.at(-1)]}"] #partition-${partition}[aria-selected]`, 1);
    await audit(page, "healthy");
  });

  await t.test("works by keyboard, and its copied command runs", async () => {
    for (const key of ["Tab", "Home", "ArrowDown", "ArrowRight"]) await page.keyboard.press(key);
    await counts(page, '[aria-label="Zone b"] .cell:nth-child(2)[aria-selected]', 1);
    await page.getByLabel("Commands for node-3").focus();
    await page.waitForResponse("**/overview");
    for (const key of ["Enter", "Tab", "Tab", "Enter"]) await page.keyboard.press(key);
    await shows(page, "#copy-status", /Copied/);
    await audit(page, "commands");
    await page.keyboard.press("Escape");
    site.run(...(await page.evaluate(() => navigator.clipboard.readText())).split(" ").slice(1));
    await shows(page, "#node-table", /node-3 active cordoned/);
    site.run("uncordon", "node-3");
    site.run("pause");
    await shows(page, "#health", /rebalancing is paused/);
    site.run("resume");
  });

  await t.test("fits a phone", async () => {
    const phone = await site.open(nodes[1].url, PHONE);
    await phone.tap("#partition-7");
    await shows(phone, "#partition-details", /^Partition 7 Owner node-/);
    await audit(phone, "phone");
    await phone.close();
  });

  await t.test("shows the failover of a killed node, and its return", async () => {
    const { partition, epoch } = (await nodes[0].json("/ring")).partitions.find(({ owner }) => owner === "node-2");
    await page.click(`#partition-${partition}`);
    await page.getByLabel("Commands for node-1").focus();
    await nodes[1].kill();
    await shows(page, "#partition-details", new RegExp(`Owner node-[13] Epoch (?!${epoch} ).*just moved`));
    await shows(page, "#health", /Degraded node-2 is unreachable; 64 of 64 partitions are missing replicas$/);
    await shows(page, "#node-table", /node-2 unreachable b 0 – – – –/);
    await shows(page, `#partition-${partition}`, new RegExp(`^${partition} [+!]$`));
    await counts(page, '[data-node-commands="node-1"]:focus', 1);
    await shows(page, "#timeline", /From the journal.*node-2 failed \(detected by node-/);
    await counts(page, '[aria-label="Zone b"]', 0);
    await audit(page, "degraded");
    site.run("consistency", "strong");
    await shows(page, "#health", /Unavailable 64 of 64 partitions have fewer than the 3 in-sync replicas/);
    nodes[1].start();
    await shows(page, "#health", /Healthy 64 partitions served by 3 nodes/);
  });
});

test("the page marks stale data, and recovers when the node or NATS returns", async (t) => {
  const site = await Site.start(t);
  const node = await site.node("node-1", "--memory", "16MiB");
  const page = await site.open(node.url);
  await shows(page, "#health", /Healthy/);
  await audit(page, "empty");
  for (const [process, health] of [
    [node, /Unknown/],
    [site.server, /Unavailable node-1 cannot reach NATS/],
  ]) {
    for (const [fail, recover] of [
      [process.kill, process.start],
      [() => process.signal("SIGSTOP"), () => process.signal("SIGCONT")],
    ]) {
      await fail();
      await shows(page, "#health", health);
      await shows(page, "#stale", /Stale data/);
      if (fail === node.kill) await audit(page, "stale");
      if (fail === site.server.kill) {
        await shows(page, "#node-table", /node-1 suspended/);
        await shows(page, "#node-counts", /^1 suspended$/);
        await shows(page, "#timeline", /node-1 suspended/);
      }
      recover();
      await shows(page, "#node-table", /node-1 active/);
      await shows(page, "#legend", /no serving owner: 0/);
      await shows(page, "#health", /Healthy|Degraded alert \S+ is active/);
      await eventually(async () => assert.ok(await page.isHidden("#stale")));
    }
  }

  await t.test("a full cache shows its limit and its evictions", async () => {
    for (let key = 0; key < 200; key++) await node.json("/set", { key: `k${key}`, value: "v".repeat(100_000) });

    await shows(page, "#occupancy", /^\d+ entries; the fullest cache is at ([5-9]\d|100)/);
    await shows(page, '[data-label="Cache used"]', /^[\d.]+ % of \d\d?(\.\d)? MiB$/);
    await shows(page, '[data-label="Evictions"]', /^[1-9]/);
  });
});

test("a slow move, missing replicas and lost partitions are marked", async (t) => {
  const site = await Site.start(t);
  const flags = ["--partitions", "4", "--replicas", "2", "--on-loss", "wait", "--copy-rate", "1MB"];
  const first = await site.node("node-1", ...flags);
  for (let key = 0; key < 80; key++) await first.json("/set", { key: `k${key}`, value: "v".repeat(500_000) });
  const page = await site.open(first.url);
  await shows(page, "#health", /Healthy/);
  site.spawn(process.env.PROGRAM, ["--node", "node-2", "--http", ":0", "--supervise", "false", ...flags]);
  await shows(page, "#health", /Degraded 4 of 4 partitions are missing replicas; 2 partitions moving/);
  await shows(page, "#legend", /moving: 2 .* missing replicas: 4/);
  await shows(page, "#timeline", /while this page is open.*node-2 active/);
  await first.kill();
  first.start();
  await shows(page, "#health", /Unavailable 4 of 4 partitions have no serving owner/);
  await counts(page, "#map .unserved:not(.moving)", 4);
  await shows(page, "#alerts", /4 partitions waiting for node-.* What to do: .*on-loss accept/);
  await page.getByRole("button", { name: "no serving owner" }).click();
  await shows(page, "#partition-details", /Waiting for node-1; .*on-loss accept/);
  await audit(page, "unavailable");
});
