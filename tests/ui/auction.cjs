// The example auction, behind its own nginx configuration.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const { test } = require("node:test");
const { PHONE, Site, audit, counts, eventually, freePort, shows } = require("./site.cjs");

const VIEWERS = Array.from({ length: 100 }, (_, number) => `viewer${number}`);
const USERS = ["alice", "bob", "carol", ...VIEWERS];
const PASSWORD = "secret";
const TOKEN = "token-of-the-nodes";
const WORKER = ["examples/auction/worker.ts"];
const FLAGS = ["--forward-headers", "x-user", "--pass-status", "--consistency", "quorum", "--partitions", "8"];

async function startSidecar(site, name) {
  const port = await freePort();
  site.spawn("node", WORKER, { PORT: port });

  const worker = ["--worker", `http://127.0.0.1:${port}`];
  const node = await site.node(name, "sidecar", "--state", "--temporary", ...FLAGS, "--http-token", TOKEN, ...worker);
  const get = (path) => fetch(node.url + path, { headers: { Authorization: `Bearer ${TOKEN}` } });

  return { ...node, get, json: async (path) => (await get(path)).json() };
}

async function startNginx(site, nodes) {
  const { folder } = site;
  const address = `127.0.0.1:${await freePort()}`;

  const server = fs
    .readFileSync("examples/auction/nginx.conf", "utf8")
    .replace(/127\.0\.0\.1:808(\d)/g, (_, number) => new URL(nodes[number - 1].url).host)
    .replace("127.0.0.1:8000", address)
    .replace("change-me", TOKEN)
    .replaceAll("/srv/auction", folder);
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((name) => `${name}_temp_path ${name};`);
  const types = "types { text/html html; text/css css; text/javascript js; }";
  const http = `http { access_log off; ${paths.join(" ")} ${types}\n${server} }`;

  fs.cpSync("examples/auction/public", `${folder}/public`, { recursive: true });
  fs.writeFileSync(`${folder}/users`, USERS.map((user) => `${user}:{PLAIN}${PASSWORD}\n`).join(""));
  fs.writeFileSync(`${folder}/nginx.conf`, `daemon off; master_process off; pid nginx.pid; events {} ${http}`);
  site.spawn(process.env.NGINX, ["-p", folder, "-c", "nginx.conf", "-e", "stderr"]);

  await eventually(async () => assert.equal((await fetch(`http://${address}`)).status, 401));
  return `http://${address}`;
}

const replicated = (nodes) =>
  eventually(async () => {
    for (const node of nodes) {
      const { partitions } = await node.json("/v1/overview");
      assert.ok(partitions.every((partition) => partition.in_sync.length === nodes.length));
      assert.equal(new Set(partitions.map((partition) => partition.owner)).size, nodes.length);
    }
  });

async function signIn(site, url, username, options) {
  const page = await site.open(url, { httpCredentials: { username, password: PASSWORD }, ...options });
  await page.fill("[name=user]", username);
  await page.click("#sign-in button");
  await shows(page, "#free", /^1000$/);

  return page;
}

async function bid(page, amount) {
  await page.fill("[name=amount]", String(amount));
  await page.click("#bid button");
}

test("two pages bid through a drain and a crash, and no money is lost", async (t) => {
  const site = await Site.start(t);
  const names = ["w1", "w2", "w3"];
  const nodes = await Promise.all(names.map((name) => startSidecar(site, name)));
  const url = await startNginx(site, nodes);
  await replicated(nodes);

  const alice = await signIn(site, url, "alice", { viewport: { width: 920, height: 460 } });
  const bob = await signIn(site, url, "bob", PHONE);
  const bothShow = (selector, pattern) => Promise.all([alice, bob].map((page) => shows(page, selector, pattern)));
  const ownerOf = async (key) => nodes[names.indexOf((await nodes[0].json(`/owner?key=${key}`)).owner)];

  const headers = { Authorization: `Basic ${btoa(`carol:${PASSWORD}`)}`, "X-User": "alice" };
  const asCarol = (path, body) =>
    fetch(url + path, { headers, ...(body && { method: "POST", body: JSON.stringify(body) }) });

  await t.test("nginx exposes only calls and watches, and sets the user", async () => {
    for (const path of ["/v1/state/bidder:alice", "/v1/watch/..%2Fstate", "/metrics", "/ui"]) {
      assert.equal((await asCarol(path)).status, 404, path);
    }

    assert.match(await (await asCarol("/v1/call/balance?key=bidder:alice", 1)).text(), /not your account/);
    assert.equal((await asCarol("/v1/call/earn?key=bidder:carol", 1)).status, 400);
    assert.equal((await asCarol("/v1/call/view?key=bidder:alice", 1)).status, 400);
  });

  await t.test("all users' watches of a lot share one read on each node", async () => {
    const turns = async () => {
      const texts = await Promise.all(nodes.map(async (node) => (await node.get("/metrics")).text()));
      return texts.reduce((sum, text) => sum + Number(text.match(/^nats_ring_state_calls_total (\d+)/m)[1]), 0);
    };

    const stopping = new AbortController();
    const watchAs = async (user) => {
      const headers = { Authorization: `Basic ${btoa(`${user}:${PASSWORD}`)}` };
      const { body } = await fetch(`${url}/v1/watch/view?key=lot:shared`, { headers, signal: stopping.signal });
      const events = body.pipeThrough(new TextDecoderStream()).getReader();

      return async (pattern) => {
        for (let text = ""; !pattern.test(text); ) text += (await events.read()).value;
      };
    };

    const watches = await Promise.all(VIEWERS.map(watchAs));
    await Promise.all(watches.map((receives) => receives(/data:/)));

    const before = await turns();
    await asCarol("/v1/call/open?key=lot:shared", { title: "Shared", seconds: 600 });
    await Promise.all(watches.map((receives) => receives(/Shared/)));

    const reads = (await turns()) - before;
    assert.ok(reads < VIEWERS.length / 4, `${reads} turns`);
    stopping.abort();
  });

  await t.test("bids continue while the lot's owner drains, and while the next one crashes", async () => {
    await asCarol("/v1/call/open?key=lot:1", { title: "Brass ship's telescope, 1890", seconds: 600 });

    let price = 100;
    for (const signal of [null, "SIGTERM", "SIGKILL"]) {
      const owner = await ownerOf("lot:1");
      await bid(bob, price + 15);
      if (signal) owner.signal(signal);

      price += 40;
      await bid(alice, price);
      await bothShow("#price", new RegExp(`^${price}$`));
      await shows(bob, "#notice", /^(?!Sending)./);
      if (!signal) continue;

      await eventually(() => assert.ok(owner.hasExited()));
      owner.start();
      await replicated(nodes);
    }

    await shows(bob, "#reserved", /^0$/);

    for (let round = 0; round < 2; round++) {
      await bid(bob, 5000);
      await shows(bob, "#notice", /cannot afford 5000/);
      await bid(bob, 5);
      await shows(bob, "#notice", /^Bid a whole number over 220\.$/);
    }

    await bid(bob, 240);
    await shows(alice, "#account", /Available 1000 Reserved 0/);
    await bid(alice, 275);
    await shows(alice, "#account", /Available 725 Reserved 275/);
    await bothShow("#price", /^275$/);

    await audit(alice, "auction");
    await audit(bob, "auction-phone", ["light"]);
  });

  await t.test("a lot whose owner crashes in the last call closes once, and its title stays text", async () => {
    await alice.goto(`${url}/?user=alice&lot=2`);
    await bob.goto(`${url}/?user=bob&lot=2`);

    const title = '<img src=x onerror="alert(1)"> & «ü»';
    await alice.fill("[name=title]", title);
    await alice.fill("[name=seconds]", "12");
    await alice.click("#open button");

    await bid(bob, 300);
    await bothShow("#price", /^300$/);
    await bothShow("#phase", /^Last call$/);
    await (await ownerOf("lot:2")).kill();

    await bothShow("#leader", /^Sold to bob$/);
    assert.equal(await bob.textContent("#title"), title);
    await counts(bob, "img", 0);

    await shows(alice, "#account", /Available 1025 Reserved 275 Won 0$/);
    await shows(bob, "#account", /Available 700 Reserved 0 Won 1$/);

    for (const key of ["lot:2", "bidder:alice", "bidder:bob"]) {
      await eventually(() => assert.deepEqual(JSON.parse(site.run("state", "get", key, "--json")).waiting, []));
    }

    const accounts = ["alice", "bob"].map((user) => JSON.parse(site.run("state", "get", `bidder:${user}`)));
    assert.deepEqual(accounts.map(({ free, reserved }) => free + reserved), [1300, 700]);
  });
});
