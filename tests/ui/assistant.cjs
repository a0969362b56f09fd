// The example assistant with its scripted model, started by the command in its source.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const { test } = require("node:test");
const { PHONE, Site, audit, counts, eventually, freePort, shows } = require("./site.cjs");

const KEY = "chat é&1";
const STORY = /^The old lighthouse keeper (?!.*lighthouse).* had gone\. The end\.$/;

async function startDev(site) {
  const port = await freePort();
  const [, flags] = fs.readFileSync("examples/assistant/assistant.py", "utf8").match(/^nats-ring dev (.*)$/m);
  const own = `--nats $NATS_URL --http-from 0 --site-port ${port}`;

  const dev = site.spawn("sh", ["-c", `cd examples/assistant && exec ${process.env.PROGRAM} dev ${own} ${flags}`], {
    PYTHONPATH: process.env.FRAMEWORKS,
    PYTHONDONTWRITEBYTECODE: "1",
    NATS_RING_WORKER_TIMEOUT: "20s",
    NATS_RING_WAIT: "90s",
    NATS_RING_DEGRADED_ABOVE: "never",
  });

  // Three workers take long to import their packages on a busy machine.
  await replicated(site).catch(() => replicated(site));
  return { dev, url: `http://127.0.0.1:${port}/?${new URLSearchParams({ chat: KEY })}` };
}

const replicated = (site) =>
  eventually(() => {
    const { partitions, moves } = JSON.parse(site.run("ring", "--json"));
    assert.ok(moves.length === 0 && partitions.every(({ replicas }) => replicas.length === 3));
  });

async function ask(page, text) {
  await page.waitForSelector("#send:visible");
  await page.fill("#question", text);
  await page.click("#send");
}

test("an answer streams to every window, and each question has one stored answer", async (t) => {
  const site = await Site.start(t);
  const { dev, url } = await startDev(site);
  const stored = (key) => JSON.parse(site.run("state", "get", key));
  const questions = [];

  const desk = await site.open(url, { viewport: { width: 820, height: 620 } });
  const phone = await site.open(url, PHONE);
  const bothShow = (selector, pattern) => Promise.all([desk, phone].map((page) => shows(page, selector, pattern)));
  const last = ":is(#finished:has(+ #current:empty) article:last-child, #current article)";

  const askNext = async (text) => {
    questions.push(text);
    await ask(desk, text);
    await eventually(async () => assert.equal(await desk.textContent(`${last} .question`), text));
  };

  await t.test("the model calls a tool", async () => {
    await askNext("What is 1234 times 5678?");
    await bothShow(`${last} .answer`, /^That makes 7006652\.$/);
    await bothShow(last, /multiply .* → 7006652/);
  });

  await t.test("a partial answer shows after a reload, and can be stopped from another window", async () => {
    await askNext("Tell me a story");
    await shows(desk, ".partial", /lighthouse keeper/);
    await phone.reload();
    await shows(phone, ".partial", /lighthouse keeper/);

    await shows(phone, ".partial", /in the harbour/);
    await phone.click("#stop");
    await bothShow(`${last} .note`, /^Stopped$/);
    assert.match(stored(KEY).exchanges.at(-1).answer, /^The old lighthouse(?!.*The end)/);

    await audit(desk, "assistant");
    await audit(phone, "assistant-phone", ["light"]);
  });

  await t.test("the model's text stays text", async () => {
    const markup = '<img src=x onerror="alert(1)"> & «ü»';
    await askNext(markup);
    await bothShow(`${last} .answer`, /34\.$/);
    assert.ok((await phone.textContent(`${last} .answer`)).includes(markup));
    await counts(phone, "img", 0);
  });

  await t.test("no answer starts again during a rolling restart", async () => {
    await desk.evaluate(() => {
      const current = document.getElementById("current");
      let shown = "";

      window.restarts = 0;
      new MutationObserver(() => {
        const text = current.querySelector(".partial")?.textContent;
        if (text !== undefined && !text.startsWith(shown)) window.restarts += 1;
        shown = text ?? "";
      }).observe(current, { childList: true });
    });

    const { owner } = JSON.parse(site.run("owner", KEY, "--json"));
    const others = JSON.parse(site.run("status", "--json")).nodes.filter(({ node }) => node !== owner);

    for (const name of [owner, ...others.map(({ node }) => node)]) {
      await askNext(`A story during the restart of ${name}`);
      await shows(desk, ".partial", /^The old/);

      site.run("dev", "restart", name);
      await bothShow(`${last} .answer`, STORY);
      await replicated(site);
    }

    assert.equal(await desk.evaluate(() => window.restarts), 0);
  });

  await t.test("an answer completes when its owner crashes", async () => {
    const { owner } = JSON.parse(site.run("owner", KEY, "--json"));
    await askNext("A story that is interrupted");
    await shows(desk, ".partial", /^The old/);

    site.run("dev", "kill", owner);
    await bothShow(`${last} .answer`, STORY);

    site.run("dev", "restart", owner);
    await replicated(site);
  });

  await t.test("a long transcript is paged into further keys", async () => {
    while (questions.length < 11) {
      await askNext(`${questions.length} times 2`);
      await shows(desk, `${last} .answer`, /^That makes/);
    }

    await counts(desk, "article", 11);
    await desk.reload();
    await counts(desk, "article", 5);
    await eventually(() => stored(`${KEY}/1`));
    await desk.click("#earlier");
    await counts(desk, "article", 11);
    assert.deepEqual(await desk.locator(".question").allTextContents(), questions);
  });

  const exchanges = [`${KEY}/1`, KEY].flatMap((key) => stored(key).exchanges);
  assert.deepEqual(exchanges.map(({ question }) => question), questions);
  assert.ok(exchanges.every(({ answer }) => answer));
  assert.deepEqual(JSON.parse(site.run("state", "get", KEY, "--json")).jobs, []);

  dev.signal("SIGINT");
  await eventually(() => assert.ok(dev.hasExited()));
});
