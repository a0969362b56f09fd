// One nats.js consumer, for workers.py. It prints its count when that changes. Like the ring, it pulls 2,048 messages and
// records its progress in bulk, so a crash repeats some messages.
// CommonJS, because only `require` finds the client through NODE_PATH.
const { AckPolicy, jetstream, jetstreamManager } = require("@nats-io/jetstream");
const { connect } = require("@nats-io/transport-node");

const PULL_MESSAGES = 2048;
const MESSAGES_PER_ACK = 500;
// The server's default of 1,000 would end each pull early.
const UNACKNOWLEDGED_MAX = 4 * PULL_MESSAGES;

let handled = 0;
let printed = -1;

/** @param {string} servers @returns {Promise<void>} */
async function consume(servers) {
  const connection = await connect({ servers });
  const manager = await jetstreamManager(connection);
  const config = { durable_name: "plain", ack_policy: AckPolicy.All, max_ack_pending: UNACKNOWLEDGED_MAX };
  await manager.consumers.add("BENCH", config);

  const consumer = await jetstream(connection).consumers.get("BENCH", "plain");

  await consumer.consume({
    max_messages: PULL_MESSAGES,
    /** @param {{ack: () => void}} message @returns {void} */
    callback(message) {
      handled += 1;
      if (handled % MESSAGES_PER_ACK === 0) message.ack();
    },
  });
}

setInterval(() => {
  if (printed !== handled) console.log(handled);
  printed = handled;
}, 10);

consume(process.argv[2]);
