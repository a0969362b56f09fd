// The worker with which state_disk.py measures the log. Each call replaces its key's state. The arguments are the size
// of a state in bytes, and the port.
const { createServer } = require("node:http");

const HEALTH = JSON.stringify({ operations: ["put"] });
const RESULT = JSON.stringify({ state: "x".repeat(Number(process.argv[2]) - 2) });

createServer((request, response) => {
  const body = request.url === "/health" ? HEALTH : RESULT;

  request.resume().on("end", () => response.setHeader("Content-Type", "application/json").end(body));
}).listen(Number(process.argv[3]), "127.0.0.1");
