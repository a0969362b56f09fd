// The chat of the recipes, with the script in their page.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { Site, eventually, freePort } = require("./site.cjs");

const WORKER = "exec python3 -m gunicorn --bind 127.0.0.1:$PORT --chdir examples/workers --threads 8 recipes:app";
const MESSAGE_INTERVAL_MS = 50;

/** Also counts the entries that were added, which includes those of any further snapshot. */
function writePage(folder) {
  const [, script] = fs.readFileSync("docs/guides/recipes.md", "utf8").match(/```js\n(.*?)```/s);
  const counter = `window.added = 0;
    new MutationObserver((changes) => changes.forEach((change) => (window.added += change.addedNodes.length)))
      .observe(document.querySelector("ul"), { childList: true });`;

  fs.mkdirSync(folder);
  fs.writeFileSync(`${folder}/index.html`, `<ul></ul><script>${counter}${script}</script>`);
}

const replicated = (site) =>
  eventually(() => {
    const { partitions, moves } = JSON.parse(site.run("ring", "--json"));
    assert.ok(moves.length === 0 && partitions.every(({ replicas }) => replicas.length === 3));
  });

test("a chat reconnects without a gap or a repeat", async (t) => {
  const site = await Site.start(t);
  const port = await freePort();
  writePage(`${site.folder}/public`);

  const flags = ["--nats", site.env.NATS_URL, "--http-from", 0, "--site", `${site.folder}/public`, "--site-port", port];
  const dev = site.spawn(process.env.PROGRAM, ["dev", "--state", ...flags, "--", "sh", "-c", WORKER], {
    PYTHONPATH: process.env.FRAMEWORKS,
    PYTHONDONTWRITEBYTECODE: "1",
    PAGE_BYTES: "200000",
    NATS_RING_WORKER_TIMEOUT: "20s",
    NATS_RING_DEGRADED_ABOVE: "never",
  });

  await replicated(site);
  const page = await site.open(`http://127.0.0.1:${port}/`);
  let connections = 0;
  page.on("request", (request) => (connections += request.url().includes("/v1/watch/")));

  const texts = [];
  const sendNext = async () => {
    const text = `<b>message ${texts.length}</b>`;
    const request = { method: "POST", headers: { "Idempotency-Key": `${texts.length}` }, body: JSON.stringify({ text }) };

    await eventually(async () => assert.ok((await fetch(`http://127.0.0.1:${port}/v1/call/append?key=lobby`, request)).ok));
    texts.push(text);
    await sleep(MESSAGE_INTERVAL_MS);
  };

  const showsAll = () => eventually(async () => assert.deepEqual(await page.locator("li").allTextContents(), texts));
  await sendNext();
  await showsAll();

  const names = JSON.parse(site.run("status", "--json")).nodes.map(({ node }) => node);
  const faults = [...names.map((name) => ["restart", name]), ...names.map((name) => ["kill", name])];

  for (const [fault, name] of faults) {
    const command = site.spawn(process.env.PROGRAM, ["dev", fault, name]);
    for (let count = 0; count < 10 || !command.hasExited(); count++) await sendNext();

    if (fault === "kill") site.run("dev", "restart", name);
    await replicated(site);
    await showsAll();
  }

  assert.ok(connections >= 2);
  assert.equal(await page.evaluate(() => window.added), texts.length);

  dev.signal("SIGINT");
  await eventually(() => assert.ok(dev.hasExited()));
});
