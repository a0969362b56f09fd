// Counters that move with their partitions. `add` with {"key","by"} returns {"count"}.
//
// nats-ring sidecar --worker http://127.0.0.1:9000 --platform counters --node w1 -- node counter.js
const { randomUUID } = require("node:crypto");
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");

const instance = randomUUID(); // tells the sidecar when this process has restarted
/** @type {Map<number, Map<string, number>>} */
const partitions = new Map();

/** @type {(path: string, partition: number, key: string, body: any) => [number, unknown]} */
function handle(path, partition, key, body) {
  switch (path) {
    case "/health":
      return [200, { operations: ["add"], hooks: ["own", "snapshot", "restore", "discard"] }];
    case "/own":
      for (const grant of body.grants) if (grant.fresh) partitions.set(grant.partition, new Map());
      return [200, {}];
    case "/restore":
      partitions.set(partition, new Map(Object.entries(body)));
      return [200, {}];
    case "/discard":
      partitions.delete(body.partition);
      return [200, {}];
  }
  const counts = partitions.get(partition);
  if (!counts) return [503, "this worker does not own the partition"];
  if (path === "/snapshot") return [200, Object.fromEntries(counts)];
  const by = body.by ?? 1;
  if (!Number.isSafeInteger(by)) return [400, "by must be an integer"];
  counts.set(key, (counts.get(key) ?? 0) + by);
  return [200, { count: counts.get(key) }];
}

createServer(async (request, response) => {
  const { "ring-partition": partition, "ring-key": key } = request.headers;
  const [status, result] = await text(request)
    .then((body) => handle(String(request.url), Number(partition), String(key), JSON.parse(body || "{}")))
    .catch((error) => [400, String(error)]);
  response.statusCode = Number(status);
  response.setHeader("Ring-Instance", instance).end(JSON.stringify(result));
}).listen(Number(process.env.PORT ?? 9000), "127.0.0.1");
