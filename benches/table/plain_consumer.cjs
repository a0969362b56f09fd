// One acknowledging nats.js consumer with the client's defaults, for workers.py. It prints its count when that changes.
// CommonJS, because only `require` finds the client through NODE_PATH.
const { jetstream, jetstreamManager } = require("@nats-io/jetstream");
const { connect } = require("@nats-io/transport-node");

let handled = 0;
let printed = -1;

/** @param {string} servers @returns {Promise<void>} */
async function consume(servers) {
  const connection = await connect({ servers });
  const manager = await jetstreamManager(connection);
  await manager.consumers.add("BENCH", { durable_name: "plain", ack_policy: "explicit" });

  const consumer = await jetstream(connection).consumers.get("BENCH", "plain");

  for await (const message of await consumer.consume()) {
    handled += 1;
    message.ack();
  }
}

setInterval(() => {
  if (printed !== handled) console.log(handled);
  printed = handled;
}, 10);

consume(process.argv[2]);
