// The worker with which state_rates.py measures transfers. `send` and `publish` debit a key, and credit another in that
// way. GET /totals returns the turns so far, and GET /delays the microseconds from each new timed debit to its
// credit. `stray` sends to a key whose turns fail.
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

const KEYS = 1000;
const HEALTH = {
  operations: ["add", "send", "publish", "stray"],
  reads: ["balance"],
  internal: ["credit", "fail"],
  nulls: "ignore",
};
const STRAY_SEND = { key: "failing", operation: "fail", body: "x".repeat(1000) };
const totals = { debits: 0, credits: 0 };
/** @type {number[]} */
const delays = [];

/** The same clock in all processes. @returns {number} */
const microseconds = () => Number(process.hrtime.bigint() / 1000n);

/** @type {(path: string, turn: {state: number | null, body: {timed?: boolean, at?: number, count?: number}}) => unknown} */
function handle(path, { state, body }) {
  if (path === "/health") return HEALTH;
  if (path === "/call/balance") return { reply: state };
  if (path === "/totals") return totals;
  if (path === "/delays") return delays.splice(0);
  if (path === "/call/add") return { state: (state ?? 0) + 1 };
  if (path === "/call/fail") return {};
  if (path === "/call/stray") return { send: Array(body.count).fill(STRAY_SEND) };

  if (path === "/call/credit" || path === "/message") {
    totals.credits += 1;
    if (body.at) delays.push(microseconds() - body.at);

    return { state: (state ?? 0) + 1 };
  }

  totals.debits += 1;
  const to = `key-${1 + Math.floor(Math.random() * KEYS)}`;
  const credit = { to, at: body.timed && microseconds() };
  const balance = (state ?? 0) - 1;

  if (path === "/call/send") return { state: balance, send: [{ key: to, operation: "credit", body: credit }] };
  return { state: balance, publish: [{ subject: "bench.credit", body: credit }] };
}

createServer(async (request, response) => {
  const turn = JSON.parse((await text(request)) || "{}");
  response.statusCode = request.url === "/call/fail" ? 500 : 200;
  response.setHeader("Content-Type", "application/json").end(JSON.stringify(handle(String(request.url), turn)));
}).listen(Number(process.env.PORT), "127.0.0.1");
