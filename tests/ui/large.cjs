// 100 nodes and 4,096 partitions. One real node's overview is multiplied, because so many nodes would need the whole machine.
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { Site, audit, counts, shows } = require("./site.cjs");

test("a change to one of 4,096 partitions touches only its cell", async (t) => {
  const site = await Site.start(t);
  const node = await site.node("node-0");
  const overview = await node.json("/v1/overview");
  // Nodes reject such names, but the page does not rely on that.
  const name = (n) => `<i>node-${n % 100}`;
  overview.nodes = Array.from({ length: 100 }, (_, n) => ({
    ...overview.nodes[0],
    node: name(n),
    zone: `<i>${n % 3}`,
  }));
  overview.partitions = Array.from({ length: 4096 }, (_, n) => ({
    partition: n,
    owner: name(n),
    epoch: 1,
    served: true,
    in_sync: [name(n)],
  }));
  // The first node is like one of version 0.3, which does not report its entries.
  const activity = { entry_bytes: 1, owned_entries: 2, capacity_bytes: 4, evicted: 0 };
  for (const member of overview.nodes) Object.assign(member, { owned: 41, activity });
  overview.nodes[0].activity = { ...activity, owned_entries: null, capacity_bytes: null, evicted: null };
  const page = await site.open(`${node.url}/health`);
  await page.route("**/v1/overview", (route) => route.fulfill({ json: overview }));
  await page.goto(node.url);
  await counts(page, "#map .cell", 4096);
  await counts(page, "#node-table tbody tr", 100);
  await shows(page, "#occupancy", /^at least 198 entries/);
  await page.click("#partition-4095");
  await page.evaluate(() => {
    window.changed = new Set();
    const observer = new MutationObserver((records) => records.forEach(({ target }) => window.changed.add(target.id)));
    observer.observe(document.getElementById("map"), { subtree: true, childList: true, attributes: true });
  });
  overview.partitions[4095].served = false;
  await shows(page, "#partition-details", /Owner <i>node-95 .*no serving owner/);
  assert.deepEqual(await page.evaluate(() => [...window.changed].filter((id) => id !== "map")), ["partition-4095"]);
  await counts(page, "i", 0);
  await audit(page, "large", ["light"]);
});
