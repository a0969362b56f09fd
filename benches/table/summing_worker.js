// A stateful worker that sums the field `amount` per key: `node summing_worker.js MESSAGES_PER_TURN PORT`. With 0, each
// turn has one message. GET /totals returns the messages and turns since GET /reset, and the time of the first of those
// turns. GET /delays returns the microseconds since the `at` of each message that had one.
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

const [messagesPerTurn, port] = process.argv.slice(2).map(Number);
const HEALTH = { operations: ["add"], reads: ["sum"], batch: 1000, messages_per_turn: messagesPerTurn || undefined };
const totals = { messages: 0, turns: 0, first_turn_micros: 0 };
/** @type {number[]} */
const delays = [];

/** The same clock in all processes. @returns {number} */
const microseconds = () => Number(process.hrtime.bigint() / 1000n);

/** @typedef {{body: {amount: number, at?: number}}} Message */
/** @typedef {Message & {key: string, state: number | null, messages?: Message[]}} Turn */

/** @param {Turn} turn @returns {{key: string, state: number}} */
function add(turn) {
  const messages = turn.messages ?? [turn];
  let sum = turn.state ?? 0;

  for (const { body } of messages) {
    sum += body.amount;
    if (body.at) delays.push(microseconds() - body.at);
  }

  totals.messages += messages.length;
  totals.turns += 1;
  totals.first_turn_micros ||= microseconds();

  return { key: turn.key, state: sum };
}

/** @param {string | undefined} path @param {string} body @returns {unknown} */
function respond(path, body) {
  if (path === "/messages") return JSON.parse(body).map(add);
  if (path === "/message" || path === "/call/add") return add(JSON.parse(body));
  if (path === "/call/sum") return { reply: JSON.parse(body).state };
  if (path === "/totals") return totals;
  if (path === "/delays") return delays.splice(0);
  if (path === "/reset") return Object.assign(totals, { messages: 0, turns: 0, first_turn_micros: 0 });

  return HEALTH;
}

createServer(async (request, response) => {
  const result = respond(request.url, await text(request));
  response.setHeader("Content-Type", "application/json").end(JSON.stringify(result));
}).listen(port, "127.0.0.1");
