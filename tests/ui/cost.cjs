// `make bench-ui`: measures a node's CPU time with and without an open page, and the page's response times. Linux only.
const fs = require("node:fs");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { Site, audit, shows } = require("./site.cjs");

const [NODES, PARTITIONS] = [Number(process.env.NODES || 3), process.env.PARTITIONS || "64"];
/** A full history makes the largest response. */
const WARM_UP_MS = 300_000;
const [ROUNDS, TURN_SECONDS] = [3, 30];

async function cpuPercent(pid) {
  // User and system time, in hundredths of a second.
  const ticks = () =>
    fs
      .readFileSync(`/proc/${pid}/stat`, "utf8")
      .split(" ")
      .slice(13, 15)
      .reduce((sum, n) => sum + Number(n), 0);
  const before = ticks();
  await sleep(TURN_SECONDS * 1000);
  return ((ticks() - before) / TURN_SECONDS).toFixed(2);
}

test(`${NODES} nodes, ${PARTITIONS} partitions`, async (t) => {
  const site = await Site.start(t);
  const flags = (n) => ["--partitions", PARTITIONS, "--zone", "abc"[n % 3], "--journal", "1h"];
  const others = Array.from({ length: NODES - 1 }, (_, n) =>
    site.spawn(process.env.PROGRAM, [
      "--node",
      `node-${n + 2}`,
      "--http",
      ":0",
      "--supervise",
      "false",
      ...flags(n + 1),
    ]),
  );
  const node = await site.startNode("node-1", ...flags(0));
  await sleep(WARM_UP_MS);
  for (let round = 0; round < ROUNDS; round++) {
    const [closed, page] = [await cpuPercent(node.pid()), await site.open(node.url)];
    console.log(`% of a core: ${closed} without the page, ${await cpuPercent(node.pid())} with it`);
    await page.close();
  }
  const page = await site.open(node.url);
  await shows(page, "#node-counts", new RegExp(`^${NODES} active`));
  await page.evaluate(() => {
    window.longest = { longtask: 0, event: 0 };
    for (const type of Object.keys(window.longest)) {
      const record = (list) =>
        (window.longest[type] = Math.max(window.longest[type], ...list.getEntries().map((entry) => entry.duration)));
      new PerformanceObserver(record).observe({ type, durationThreshold: 16 });
    }
  });
  await page.focus("#map");
  await sleep(2000);
  for (const phase of ["at rest", "during a failover"]) {
    await page.evaluate(() => (window.longest = { longtask: 0, event: 0 }));
    if (phase !== "at rest") await others[0].kill();
    for (let press = 0; press < 50; press++) await page.keyboard.press("ArrowRight", { delay: 300 });
    const { longtask, event } = await page.evaluate(() => window.longest);
    console.log(`${phase}: slowest key press to paint ${event} ms, longest task ${longtask || "under 50"} ms`);
  }
  await audit(page, `cost-${NODES}`, ["light"]);
});
