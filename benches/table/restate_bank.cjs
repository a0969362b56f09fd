// The operations `add`, `send` and `job` of bank.js, for Restate: `node restate_bank.cjs PORT TOTALS_PORT`.
// CommonJS, because only `require` finds the SDK through NODE_PATH.
const http = require("node:http");
const http2 = require("node:http2");
const restate = require("@restatedev/restate-sdk");

const KEYS = 1000;
const [port, totalsPort] = process.argv.slice(2).map(Number);
const totals = { debits: 0, credits: 0 };

/** @param {restate.ObjectContext} context @param {number} amount @returns {Promise<void>} */
async function change(context, amount) {
  const balance = Number(await context.get("balance")) + amount;
  context.set("balance", balance);
}

/** @param {restate.Context} context @param {string} key @returns {void} */
function sendCredit(context, key) {
  context.genericSend({ service: "account", method: "credit", key, parameter: new Uint8Array() });
}

const account = restate.object({
  name: "account",
  handlers: {
    /** @param {restate.ObjectContext} context @param {{by: number}} body @returns {Promise<void>} */
    async add(context, { by }) {
      await change(context, by);
    },

    /** @param {restate.ObjectContext} context @returns {Promise<void>} */
    async credit(context) {
      await change(context, 1);
      totals.credits += 1;
    },

    /** @param {restate.ObjectContext} context @returns {Promise<void>} */
    async send(context) {
      await change(context, -1);
      sendCredit(context, `key-${1 + Math.floor(context.rand.random() * KEYS)}`);
      totals.debits += 1;
    },

    /** @param {restate.ObjectContext} context @returns {Promise<void>} */
    async job(context) {
      await change(context, -1);
      context.serviceSendClient(jobs).empty(context.key);
      totals.debits += 1;
    },
  },
});

// Like a job, a service's handler holds no key, and runs at least once.
const jobs = restate.service({
  name: "jobs",
  handlers: {
    /** @param {restate.Context} context @param {string} key @returns {Promise<void>} */
    async empty(context, key) {
      sendCredit(context, key);
    },
  },
});

http.createServer((_, response) => response.end(JSON.stringify(totals))).listen(totalsPort, "127.0.0.1");
http2.createServer(restate.createEndpointHandler({ services: [account, jobs] })).listen(port, "127.0.0.1");
