// Listing, viewing, saving and deleting entries.
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { writeFileSync } = require("node:fs");
const { test } = require("node:test");
const { PHONE, Site, audit, counts, eventually, shows } = require("./site.cjs");

const RUN_SQL = "import sqlite3, sys; print(sqlite3.connect(sys.argv[1]).execute(sys.argv[2]).fetchall())";
const MARKUP = "<img src=x onerror=alert(1)>";

/** The text of each matching element that extends beyond its dialog. */
const clipped = (page, selector) =>
  page.locator(selector).evaluateAll((elements) =>
    elements.flatMap((element) => {
      const box = element.getBoundingClientRect();
      const frame = element.closest("dialog").getBoundingClientRect();
      return box.top < frame.top || box.bottom > frame.bottom ? [element.textContent] : [];
    }),
  );

test("keys", async (t) => {
  const site = await Site.start(t);
  const [node, other] = await Promise.all([site.node("node-1"), site.node("node-2")]);
  const page = await site.open(node.url);
  const url = (key) => `${other.url}/v1/keys/${encodeURIComponent(key)}`;
  const stored = async (key) => Buffer.from(await (await fetch(url(key))).arrayBuffer());
  const inspect = async (key) => (await fetch(`${url(key)}/inspect`, { method: "POST" })).json();
  const search = async (kind, text) => {
    if (await page.isVisible("#entry")) await page.click("#entry [data-close]");
    await page.selectOption("#search-kind", kind);
    await page.fill("#search-text", text);
    await page.press("#search-text", "Enter");
  };
  const save = async (status = /^Saved\.$/) => {
    await page.click("#entry-save");
    await shows(page, "#entry-status", status);
  };

  await t.test("are listed by prefix, page by page, and by tag", async () => {
    await other.json(
      "/v1/batch",
      Array.from({ length: 250 }, (_, n) => ({ command: "set", key: `user:${n}`, value: n, tags: [`t&${n % 50}`] })),
    );
    await search("prefix", "user:");
    do await page.click("#more-keys").then(() => shows(page, "#search-status", /Found/));
    while (await page.isVisible("#more-keys"));
    await counts(page, "#key-list li", 250);
    await search("tag", "t&7");
    await shows(page, "#key-list", /^user:7 user:57 user:107 user:157 user:207$/);
  });

  await t.test("are not matched by a pattern, and a hint says so", async () => {
    const prefix = "<i>user:*";
    const { hint } = await other.json(`/v1/keys?${new URLSearchParams({ prefix })}`);

    await search("prefix", prefix);
    await shows(page, "#search-status", /Found 0 keys/);
    assert.equal(await page.textContent("#search-status"), `Found 0 keys. Hint: ${hint}`);
  });

  await t.test("show markup as text, and keep their tags and expiry when edited", async () => {
    const { version } = await other.json("/set", {
      key: MARKUP,
      value: MARKUP,
      content_type: "text/html",
      tags: [MARKUP, "é, b"],
      ttl: 600,
    });
    const before = await inspect(MARKUP);
    await search("prefix", "<");
    await page.getByRole("button", { name: MARKUP }).click();
    await shows(page, "#entry-facts", new RegExp(`Version ${version} TTL [\\d.]+ min`));
    assert.deepEqual(
      [await page.inputValue("#entry-value"), await page.inputValue("#entry-tags")],
      [MARKUP, before.tags.join("\n")],
    );
    await counts(page, "img:not(h1 img)", 0);
    await audit(page, "entry");
    await page.fill("#entry-value", "edited");
    await save();
    const after = await inspect(MARKUP);
    assert.deepEqual(
      [String(await stored(MARKUP)), after.tags, after.content_type],
      ["edited", before.tags, "text/html"],
    );
    assert.ok(after.ttl > 500 && after.ttl + after.age < before.ttl);
  });

  await t.test("are deleted only after a confirmation", async () => {
    await page.click("#entry-delete");
    await shows(page, "#confirm-key", /^<img src=x onerror=alert\(1\)>$/);
    await audit(page, "confirm");
    await page.keyboard.press("Enter");
    assert.equal((await inspect(MARKUP)).found, true);
    await page.click("#entry-delete");
    await page.click("#confirm-delete");
    await counts(page, "#key-list li", 0);
    assert.equal((await inspect(MARKUP)).error.code, "not_found");
  });

  await t.test("do not replace a version that the user has not seen", async () => {
    await search("key", "user:1");
    await page.fill("#entry-value", "2");
    await other.json("/set", { key: "user:1", value: 3 });
    await save(/Not saved: the entry has changed/);
    assert.equal(String(await stored("user:1")), "3");
    for (let press = 0; press < 3; press++) await page.keyboard.press("Escape");
    assert.equal(await page.inputValue("#entry-value"), "2");
    await page.fill("#entry-value", "1");
    await save(/Not saved: the entry has changed/);
    await page.click("#entry-reload");
    await page.fill("#entry-value", "2");
    await save();
    await page.keyboard.press("Escape");
    await page.click("#new-entry");
    await page.fill("#entry-key", "user:1");
    await save(/already exists/);
    assert.equal(String(await stored("user:1")), "2");
    await page.fill("#entry-key", "new");
    await page.fill("#entry-ttl", "90");
    await save();
    const { ttl, age } = await inspect("new");
    assert.equal(Math.round(ttl + age), 90);
  });

  await t.test("are saved byte for byte", async () => {
    for (const [key, type, body] of [
      ["a/../b?#%+ ", "application/json", '{"id": 12345678901234567891, "n": 1.0}'],
      ["lines", "text/plain", "a\r\nb\n"],
      ["bom", "text/plain", "\ufeff😀\n"],
      ["empty", "text/plain", ""],
      ["binary/touch", "image/png", Buffer.from([0x89, 0, 0xff])],
      ["largest", "application/x-www-form-urlencoded", `${"x".repeat(63)}\n`.repeat(12 * 1024)],
    ]) {
      assert.equal((await fetch(url(key), { method: "PUT", headers: { "content-type": type }, body })).status, 201);
      await search("key", key);
      await page.fill("#entry-tags", "rewritten");
      if (body.length < 100) await page.click("#entry-base64");
      await save();
      assert.ok((await stored(key)).equals(Buffer.from(body)), key);
    }
  });

  await t.test("are told apart if a path or the eye would confuse them", async () => {
    for (const key of ["..", ".. ", "..\n"]) await other.json("/set", { key, value: key });
    await search("prefix", "..");
    await shows(page, "#key-list", /^\.\. "\.\.\\n" "\.\. "$/);
    await page.getByRole("button", { name: "..", exact: true }).click();
    await page.fill("#entry-value", "7");
    await save();
    assert.equal((await other.json("/get?key=..")).value, 7);
    for (const target of [
      "?key=..&command=apend",
      "?key=..&comand=append",
      "k?command=append",
      "other?key=..",
      "?key=",
    ]) {
      assert.equal((await fetch(`${other.url}/v1/keys/${target}`, { method: "PUT", body: "8" })).status, 400);
    }
  });

  await t.test("keep the newest value when only the TTL or the tags change", async () => {
    const { age } = await inspect("user:3");
    await search("key", "user:3");
    await save(/no changes/);
    await page.fill("#entry-ttl", "500");
    await save();
    const after = await inspect("user:3");
    assert.ok(after.age > age && after.ttl > 400);
    for (const [value, edited] of ["#entry-ttl", "#entry-tags"].entries()) {
      await other.json("/set", { key: "user:3", value });
      await page.fill(edited, "500.5");
      await save(/has changed/);
      assert.equal(Number(await stored("user:3")), value);
    }
    site.run("delete", "user:3");
    await save(/been deleted/);
    assert.equal((await inspect("user:3")).error.code, "not_found");
  });

  await t.test("get the TTL that was typed, or keep theirs", async () => {
    await search("key", "user:4");
    const invalid = ["1,5", "abc", "0", "-1", "1M", "1h 30"].map((text) => [text, 120, /the TTL must be/]);
    for (const [text, minutes, status] of [["30m", 30], ["1.5d", 2160], [" 2 h", 120], ...invalid, ["none", null]]) {
      await page.fill("#entry-ttl", "");
      await page.keyboard.type(text);
      await save(status);
      const { ttl } = await inspect("user:4");
      assert.equal(ttl && Math.ceil(ttl / 60), minutes, text);
    }
  });

  await t.test("are written once if a request is sent twice", async () => {
    await search("key", "user:5");
    const writes = /key=user%3A5|\/set$/;
    await page.route(writes, async (route) => {
      await route.fetch();
      if (route.request().method() === "DELETE") await other.json("/set", { key: "user:5", value: 9 });
      await route.continue();
    });
    for (const [edited, text] of [
      ["#entry-tags", "a"],
      ["#entry-tags", "é"],
      ["#entry-ttl", "1h"],
    ]) {
      await page.fill(edited, text);
      await save();
    }
    await page.click("#entry-delete");
    await page.click("#confirm-delete");
    await page.locator("#entry").waitFor({ state: "hidden" });
    await page.unroute(writes);
    assert.equal(String(await stored("user:5")), "9");
  });

  await t.test("are not changed by a write that arrives after a later save", async () => {
    await search("key", "user:6");
    for (const write of [
      () => page.fill("#entry-value", "0").then(() => page.click("#entry-save")),
      () => page.fill("#entry-ttl", "1").then(() => page.click("#entry-save")),
      () => page.click("#entry-delete").then(() => page.click("#confirm-delete")),
    ]) {
      let held;
      await page.route(/v1\/keys/, (route) =>
        route.request().headers()["idempotency-key"] ? (held = route) : route.continue(),
      );
      await write();
      const late = await eventually(() => held.request());
      assert.ok(await page.isDisabled("#entry-close"));
      await held.fulfill({ status: 504 });
      await page.unrouteAll();
      await shows(page, "#entry-status", /Outcome unknown/);
      await search("key", "user:6");
      await save();
      assert.equal((await page.request.fetch(late)).status(), 412);
      assert.equal(String(await stored("user:6")), "6");
    }
  });

  await t.test("keep the content type of a form that looks like JSON", async () => {
    const form = "application/x-www-form-urlencoded";
    await other.json("/set", { key: "form", value: "{}", content_type: form });
    await search("key", "form");
    await page.fill("#entry-tags", "t");
    await save();
    assert.equal((await inspect("form")).content_type, form);
  });

  await t.test("keep their kind of expiry whatever the default TTL", async () => {
    const edit = async (key, value, status) => {
      await search("key", key);
      await page.fill("#entry-value", value);
      await save(status);
      return inspect(key);
    };
    site.run("default-ttl", "1h", "--sliding");
    for (const key of ["sliding", "permanent"]) {
      await eventually(() =>
        other.json("/set", { key, value: 0 }).then(async () => assert.ok((await inspect(key)).ttl)),
      );
    }
    site.run("persist", "permanent");
    assert.deepEqual((await edit("sliding", "1")).tags, ["ring:sliding"]);
    assert.equal((await edit("permanent", "1")).ttl, null);
    assert.equal((await edit("permanent", "\ufeff3")).ttl, null);
    // Another client writes between the two steps of a save.
    await page.route(/command=persist/, (route) => (site.run("incr", "permanent"), route.continue()));
    assert.ok((await edit("permanent", "2", /may have a TTL/)).ttl > 9 * 365 * 86400);
    site.run("default-ttl", "none");
    await eventually(async () => assert.equal((await node.json("/v1/overview")).sliding, false));
    assert.ok((await edit("sliding", "2")).ttl > 3000);
  });

  await t.test("fit a phone at their full length", async () => {
    await other.json("/set", { key: "w".repeat(1024), value: 1 });
    await page.setViewportSize(PHONE.viewport);
    await search("prefix", "w");
    await page.click("#key-list button");
    await shows(page, "#entry-facts", /Version/);
    await audit(page, "phone-entry");
  });

  await t.test("have dialogs whose result and buttons are fully visible on a phone", async () => {
    await page.setViewportSize({ width: 375, height: 740 });
    await page.fill("#entry-value", "2");
    await save();
    assert.deepEqual(await clipped(page, "#entry-status, #entry button"), []);

    await page.click("#entry-delete");
    assert.deepEqual(await clipped(page, "#confirm button"), []);
  });
});

test("an edit reaches the database, and a permanent entry does not get the database's TTL", async (t) => {
  const site = await Site.start(t);
  const [database, settings] = [`${site.folder}/notes.db`, `${site.folder}/notes.toml`];
  const sql = (statement) => String(execFileSync("python3", ["-c", RUN_SQL, database, statement])).trim();
  sql("create table note(id text primary key, body text)");
  const store = "prefix = 'note:'\ntable = 'note'\nkey = 'id'\nvalue = 'body'\nmode = 'write-through'";
  writeFileSync(settings, `[store]\nurl = 'sqlite:${database}'\n${store}\n`);
  const node = await site.node("node-1", "--config", settings);
  site.run("set", "note:1", "old", "--content-type", "text/plain");
  site.run("persist", "note:1");
  const page = await site.open(node.url);
  await page.fill("#find-key", "note:1");
  await page.getByText("View entry").click();
  await page.fill("#entry-value", "new");
  await page.click("#entry-save");
  await shows(page, "#entry-form", /TTL none .*Saved\./);
  assert.equal(sql("select cast(body as text) from note"), "[('new',)]");
  await page.click("#entry-delete");
  await page.click("#confirm-delete");
  await eventually(() => assert.equal(sql("select * from note"), "[]"));
});
