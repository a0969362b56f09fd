// The worker with which state_disk.py measures the log. Each call replaces its key's state. The arguments are the size
// of a state in bytes, and the port.
const { createServer } = require("node:http");

const HEALTH = JSON.stringify({ operations: ["put"] });
const TEXT_LENGTH = Number(process.argv[2]) - 2;
let calls = 0;

/** Each state is new, because one that stays the same is not logged. @returns {string} */
function nextResult() {
  calls += 1;

  return `{"state":"${String(calls).padEnd(TEXT_LENGTH, "x")}"}`;
}

createServer((request, response) => {
  const body = request.url === "/health" ? HEALTH : nextResult();

  request.resume().on("end", () => response.setHeader("Content-Type", "application/json").end(body));
}).listen(Number(process.argv[3]), "127.0.0.1");
