// Logins, the isolation of stored values, and --ui.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const { test } = require("node:test");
const { Site, audit, shows } = require("./site.cjs");

test("access", async (t) => {
  const site = await Site.start(t);
  const [open, token, basic, off] = await Promise.all([
    site.node("open"),
    site.node("token", "--http-token", "s3cret"),
    site.node("basic", "--http-user", "ops", "--http-password", "pw"),
    site.node("off", "--ui", "false"),
  ]);
  const status = async (url, accept = "*/*") => (await fetch(url, { headers: { accept }, redirect: "manual" })).status;

  await t.test("only browsers are redirected, and --ui false serves no page", async () => {
    assert.deepEqual([await status(open.url, "text/html"), await status(open.url)], [302, 404]);
    assert.equal((await fetch(`${open.url}/ui/`)).url, `${open.url}/ui`);
    for (const path of ["/", "/ui", "/ui/main.js"]) assert.equal(await status(off.url + path, "text/html"), 404);
  });

  await t.test("the token is asked for, survives a reload, and ends with the logout", async () => {
    for (const path of ["/v1/overview", "/v1/history"]) assert.equal(await status(token.url + path), 401);
    const page = await site.open(token.url);
    const logIn = (text) =>
      page
        .locator("#token")
        .fill(text)
        .then(() => page.keyboard.press("Enter"));
    await logIn("wrong");
    await shows(page, "#login-error", /rejected/);
    await audit(page, "login");
    await logIn(" s3cret ");
    await shows(page, "#health", /Healthy/);
    await page.reload();
    await shows(page, "#health", /Healthy/);
    // A draft survives another login.
    await page.click("#new-entry");
    await page.fill("#entry-value", "draft");
    await page.route("**/overview", (route) => route.continue({ headers: {} }), { times: 1 });
    await logIn("s3cret");
    await page.waitForSelector("#entry[open]");
    assert.equal(await page.inputValue("#entry-value"), "draft");
    await page.click("#entry [data-close]");
    await page.getByText("Log out").click();
    await shows(page, "#login", /--http-token/);
    assert.doesNotMatch(await page.content(), /shop/);
  });

  await t.test("a limited token can use its keys, and is offered nothing that it may not do", async () => {
    const file = `${site.folder}/tokens.toml`;
    fs.writeFileSync(file, 'tokens = [{ name = "viewer", secret = "v", role = "read", prefixes = ["cart:"] }]');
    const named = await site.node("named", "--http-tokens", file);
    await open.json("/set", { key: "cart:1", value: "tea" });

    const page = await site.open(named.url);
    await page.fill("#token", "v");
    await page.keyboard.press("Enter");
    await shows(page, "#rights", /viewer: read access to keys that start with cart:/);
    await shows(page, "#timeline", /needs a token for all keys/);

    await shows(page, "#search-status", /can list only keys that start with cart:/);
    await page.press("#search-text", "Enter");
    await page.click('#key-list [data-key="cart:1"]');
    await shows(page, "#entry-facts", /Version/);
    for (const id of ["#new-entry", "#entry-save", "#entry-delete"]) assert.equal(await page.isVisible(id), false, id);

    await page.click("#entry-close");
    await page.fill("#search-text", "");
    await page.keyboard.press("Enter");
    await shows(page, "#search-status", /limited to keys that start with 'cart:'/);
    await page.close();
  });

  await t.test("after a token is revoked, no other sees what it has loaded", async () => {
    const file = `${site.folder}/revoked.toml`;
    const narrow = '{ name = "narrow", secret = "n", role = "read", prefixes = ["public:"] }';
    fs.writeFileSync(file, `tokens = [${narrow}, { name = "wide", secret = "w", role = "admin" }]`);
    const node = await site.node("revoking", "--http-tokens", file);
    await open.json("/set", { key: "private:1", value: "hidden value" });

    const page = await site.open(node.url);
    const logIn = async (text) => {
      await page.fill("#token", text);
      await page.keyboard.press("Enter");
    };
    await logIn("w");
    await shows(page, "#rights", /wide: admin access/);
    await page.press("#search-text", "Enter");
    await page.click('#key-list [data-key="private:1"]');
    await shows(page, "#entry-facts", /Version/);

    fs.writeFileSync(file, `tokens = [${narrow}]`);
    await shows(page, "#login-error", /rejected/);

    // The node has not responded to the new token yet.
    const { promise: checked, resolve } = Promise.withResolvers();
    await page.route("**/v1/**", (route) => checked.then(() => route.continue()), { times: 1 });
    await logIn("wrong");
    for (const id of ["#entry", "#key-list", "#rights"]) assert.equal(await page.isVisible(id), false, id);
    resolve();

    await logIn("n");
    await shows(page, "#rights", /narrow: read access/);
    assert.doesNotMatch(await page.content(), /private:1/);
    assert.equal(await page.inputValue("#entry-value"), "");
    await page.close();
  });

  await t.test("a user and password come from the browser", async () => {
    await shows(
      await site.open(basic.url, { httpCredentials: { username: "ops", password: "pw" } }),
      "#health",
      /Healthy/,
    );
    await shows(
      await site.open(basic.url, { httpCredentials: { username: "ops", password: "no" } }),
      "#login",
      /user name and password/,
    );
  });

  await t.test("a stored page runs no script and has no origin", async () => {
    const script = "<script>window.ran = true</script>";
    const page = await site.open(open.url);
    for (const [type, body] of [
      ["text/html", script],
      ["image/svg+xml", `<svg xmlns="http://www.w3.org/2000/svg">${script}</svg>`],
      ["application/xml", `<html xmlns="http://www.w3.org/1999/xhtml">${script}</html>`],
    ]) {
      const url = `${open.url}/v1/keys/${type}`;
      await fetch(url, { method: "PUT", headers: { "content-type": type }, body });
      await page.goto(url);
      assert.deepEqual(await page.evaluate(() => [window.ran, window.origin]), [undefined, "null"]);
      for (const [path, options] of [
        ["", { headers: { "if-none-match": "*" } }],
        ["/take", { method: "POST" }],
      ]) {
        assert.equal((await fetch(url + path, options)).headers.get("content-security-policy"), "sandbox");
      }
    }
  });

  await t.test("stored media keeps its origin, which the browser's player needs", async () => {
    await fetch(`${open.url}/v1/keys/sound`, { method: "PUT", headers: { "content-type": "Audio/WAV" }, body: "RIFF" });
    assert.equal(
      (await fetch(`${open.url}/v1/keys/sound`)).headers.get("content-security-policy"),
      "sandbox allow-same-origin",
    );
  });

  await t.test("the page's policy forbids markup from strings", async () => {
    const page = await site.browser.newPage();
    await page.goto(open.url);
    await assert.rejects(
      page.evaluate(() => (document.body.innerHTML = "<b>")),
      /TrustedHTML/,
    );
  });
});
