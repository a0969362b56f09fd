// The worker with which state_rates.py measures transfers. `send` and `publish` debit a key, and credit another in that
// way. GET /totals returns the turns so far, and GET /delays the microseconds from each new timed debit to its
// credit. `stray` sends to a key whose turns fail. `job` debits a key, and the result of an empty job credits it. `park`
// starts jobs that never end, and `stream` one that reports the time as its progress.
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");
const { setTimeout: sleep } = require("node:timers/promises");

const KEYS = 1000;
const HEALTH = {
  operations: ["add", "send", "publish", "stray", "job", "park", "stream"],
  reads: ["balance"],
  internal: ["credit", "fail"],
  jobs: { empty: 64, parked: 4000, stream: 100 },
};
const STRAY_SEND = { key: "failing", operation: "fail", body: "x".repeat(1000) };
const PARKED_JOB = { operation: "parked", timeout: 86_400 };
const PROGRESS_INTERVAL_MS = 100;
const totals = { debits: 0, credits: 0, parked: 0 };
/** @type {number[]} */
const delays = [];

/** The same clock in all processes. @returns {number} */
const microseconds = () => Number(process.hrtime.bigint() / 1000n);

/** @typedef {{timed?: boolean, at?: number, count?: number}} Body */
/** @typedef {{id: string, state: number | null, body: Body, jobs?: {stream?: {progress?: number}}}} Turn */

/** @type {(path: string, turn: Turn) => unknown} */
function handle(path, { id, state, body, jobs }) {
  if (path === "/health") return HEALTH;
  if (path === "/call/balance") return { reply: jobs?.stream?.progress ?? state };
  if (path === "/totals") return totals;
  if (path === "/delays") return delays.splice(0);
  if (path === "/call/add") return { state: (state ?? 0) + 1 };
  if (path === "/call/fail") return {};
  if (path === "/call/stray") return { send: Array(body.count).fill(STRAY_SEND) };
  if (path === "/call/stream") return { jobs: { stream: { operation: "stream", body } } };
  if (path === "/call/park") return { jobs: { ...Array(body.count).fill(PARKED_JOB) } };

  if (path === "/job/empty") {
    if (body.at) delays.push(microseconds() - body.at);
    return { result: null };
  }

  if (path === "/call/credit" || path === "/message" || path === "/result") {
    totals.credits += 1;
    if (body.at && path !== "/result") delays.push(microseconds() - body.at);

    return { state: (state ?? 0) + 1 };
  }

  totals.debits += 1;
  const to = `key-${1 + Math.floor(Math.random() * KEYS)}`;
  const credit = { to, at: body.timed && microseconds() };
  const balance = (state ?? 0) - 1;

  if (path === "/call/job") return { state: balance, jobs: { [id]: { operation: "empty", body: credit } } };
  if (path === "/call/send") return { state: balance, send: [{ key: to, operation: "credit", body: credit }] };
  return { state: balance, publish: [{ subject: "bench.credit", body: credit }] };
}

/** @param {import("node:http").ServerResponse} response @param {number} count @returns {Promise<void>} */
async function streamProgress(response, count) {
  await sleep(Math.random() * PROGRESS_INTERVAL_MS);

  for (let step = 0; step < count; step++) {
    response.write(JSON.stringify({ progress: microseconds() }));
    await sleep(PROGRESS_INTERVAL_MS);
  }

  response.end(JSON.stringify({ result: null }));
}

createServer(async (request, response) => {
  const turn = JSON.parse((await text(request)) || "{}");
  if (request.url === "/job/stream") return streamProgress(response, turn.body.count);

  if (request.url === "/job/parked") {
    totals.parked += 1;
    return response.on("close", () => (totals.parked -= 1));
  }

  response.statusCode = request.url === "/call/fail" ? 500 : 200;
  response.setHeader("Content-Type", "application/json").end(JSON.stringify(handle(String(request.url), turn)));
}).listen(Number(process.env.PORT), "127.0.0.1");
