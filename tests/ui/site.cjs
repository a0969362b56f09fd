// Starts a NATS server, nodes and a browser for one test, and ends them after it.
// CommonJS, because only `require` finds the libraries through NODE_PATH.
const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const net = require("node:net");
const os = require("node:os");
const { setTimeout: sleep } = require("node:timers/promises");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const { CHROMIUM, NATS_CLI, NATS_SERVER, PROGRAM, SCREENSHOTS } = process.env;
const LIMIT_MS = 45_000;
const PHONE = { viewport: { width: 360, height: 740 }, isMobile: true, hasTouch: true };

/** Repeats the check until it no longer throws. */
async function eventually(check) {
  for (const deadline = Date.now() + LIMIT_MS; ; await sleep(100)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/** Waits until the element is visible and its text matches. */
const shows = (page, selector, pattern) =>
  eventually(async () => {
    assert.ok(await page.locator(selector).isVisible(), `${selector} is hidden`);
    assert.match((await page.locator(selector).innerText()).replace(/\s+/g, " "), pattern);
  });

const counts = (page, selector, count) =>
  eventually(async () => assert.equal(await page.locator(selector).count(), count, selector));

/** Checks the current view with axe-core, and for overflow. With SCREENSHOTS, also saves it into that folder. */
async function audit(page, name, colorSchemes = ["dark", "light"]) {
  await page.evaluate(axe.source);
  for (const colorScheme of colorSchemes) {
    await page.emulateMedia({ colorScheme });
    if (SCREENSHOTS)
      await page.screenshot({ path: `${SCREENSHOTS}/${name}-${colorScheme}.png`, fullPage: true, caret: "initial" });
    const violations = await page.evaluate(
      async () => (await window.axe.run({ resultTypes: ["violations"] })).violations,
    );
    assert.deepEqual(
      violations.map(({ id, nodes }) => `${name}: ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`),
      [],
    );
  }
  assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= page.viewportSize().width);
}

async function freePort() {
  const server = net.createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return port;
}

class Site {
  folder = fs.mkdtempSync(`${os.tmpdir()}/nats-ring-ui-`);
  kills = [];
  /** Script errors, dialogs, policy violations and requests to other origins. */
  problems = [];

  static async start(test) {
    const [site, port] = [new Site(), await freePort()];
    test.after(() => site.stop());
    const url = `nats://127.0.0.1:${port}`;
    site.env = {
      PATH: process.env.PATH,
      HOME: site.folder,
      NATS_URL: url,
      NATS_RING_NATS: url,
      NATS_RING_PLATFORM: "shop",
    };
    site.server = site.spawn(NATS_SERVER, ["-js", "-sd", site.folder, "-a", "127.0.0.1", "-p", port]);
    site.browser = await chromium.launch({
      executablePath: CHROMIUM,
      // No name resolves, so that the browser's own services stay off the network.
      args: [
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        "--no-proxy-server",
        "--disable-quic",
        "--disable-gpu",
      ],
    });
    return site;
  }

  async stop() {
    await Promise.all([this.browser?.close(), ...this.kills.map((kill) => kill())]);
    fs.rmSync(this.folder, { recursive: true });
    assert.deepEqual(this.problems, []);
  }

  spawn(program, args, env = {}) {
    let child, exited;
    const start = () => {
      child = spawn(program, args, { env: { ...this.env, ...env }, stdio: "ignore" });
      exited = once(child, "exit");
    };
    const kill = () => (child.kill("SIGKILL"), exited);
    const hasExited = () => child.exitCode !== null || child.signalCode !== null;
    start();
    this.kills.push(kill);
    return { start, kill, hasExited, signal: (name) => child.kill(name), pid: () => child.pid };
  }

  async startNode(name, ...flags) {
    const port = await freePort();
    const common = ["--node", name, "--http", `:${port}`, "--supervise", "false", "--degraded-above", "never"];
    const node = { ...this.spawn(PROGRAM, [...flags, ...common]), url: `http://127.0.0.1:${port}` };
    node.json = async (path, body) =>
      (await fetch(node.url + path, body && { method: "POST", body: JSON.stringify(body) })).json();
    return node;
  }

  /** Starts a node, and waits until it is ready. */
  async node(name, ...flags) {
    const node = await this.startNode(name, ...flags);
    await eventually(async () => assert.equal((await node.json("/ready")).ready, true));
    return node;
  }

  run(...args) {
    return execFileSync(PROGRAM, args, { env: this.env, timeout: LIMIT_MS, stdio: "pipe" });
  }

  nats(...args) {
    return execFileSync(NATS_CLI, args, { env: this.env, timeout: LIMIT_MS, stdio: "pipe" });
  }

  async open(url, options = {}) {
    const page = await this.browser.newPage({ viewport: { width: 1280, height: 900 }, ...options });
    page.on("pageerror", (error) => this.problems.push(error.stack));
    page.on("dialog", (dialog) => this.problems.push(`dialog: ${dialog.message()}`));
    page.on(
      "console",
      (message) => /Content Security|Trusted/.test(message.text()) && this.problems.push(message.text()),
    );
    page.on(
      "request",
      (request) => new URL(request.url()).host === new URL(url).host || this.problems.push(request.url()),
    );
    await page.goto(url);
    return page;
  }
}

module.exports = { PHONE, Site, audit, counts, eventually, freePort, shows };
