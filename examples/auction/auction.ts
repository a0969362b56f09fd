// The rules of the auction. Each function takes one key's state and an event, and returns the effects.
// A key is a lot, as in `lot:1`, or a bidder, as in `bidder:alice`.
import type { components } from "./contract.d.ts";

type Schemas = components["schemas"];
type Call<State, Body = unknown> = Schemas["CallTurn"] & { state: State | null; body: Body };
type Sent<State, Body> = Call<State, Body> & { from: string };
export type Result<State> = Schemas["TurnResult"] & { state?: State };

type Phase = "open" | "closing" | "closed";
export type Bid = { bidder: string; amount: number };
/** The highest bid comes first. Only its money is reserved. */
export type Lot = { title: string; seller: string; closesAt: number; phase: Phase; bids: Bid[] };
export type Account = { free: number; reserved: number; won: number; notice: string };

const NEW_ACCOUNT: Account = { free: 1000, reserved: 0, won: 0, notice: "" };
const LAST_CALL_SECONDS = 10;
const BIDS_SHOWN = 6;

/** Rejects a call. A send must not throw it, because a send that fails is retried. */
export class Rejection extends Error {}

function check(condition: unknown, message: string): asserts condition {
  if (!condition) throw new Rejection(message);
}

/** The caller's key. In production, a proxy sets the header. */
function callerOf(turn: Call<unknown>): string {
  const name = turn.headers?.["x-user"] ?? "";
  check(/^[\w.@-]{1,40}$/.test(name), "Sign in with a name of up to 40 letters and digits.");

  return `bidder:${name}`;
}

const priceOf = (lot: Lot): number => lot.bids[0]?.amount ?? 0;
const refundOf = (bid: Bid): Schemas["Send"] => ({ key: bid.bidder, operation: "release", body: bid.amount });

function open(turn: Call<Lot, { title?: unknown; seconds?: unknown } | null>): Result<Lot> {
  const { title, seconds } = turn.body ?? {};
  check(turn.state === null, "This lot exists already.");
  check(typeof title === "string" && title.trim() && title.length <= 80, "A title has 1 to 80 characters.");
  check(typeof seconds === "number" && seconds >= 1 && seconds <= 3600, "A lot is open for 1 to 3,600 seconds.");

  return {
    state: { title, seller: callerOf(turn), closesAt: Date.now() + seconds * 1000, phase: "open", bids: [] },
    timers: { remind: seconds - LAST_CALL_SECONDS, close: seconds },
    reply: "opened",
  };
}

function bid(turn: Call<Lot>): Result<Lot> {
  const { state: lot, body: amount } = turn;
  check(lot && lot.phase !== "closed", "This lot is not open.");
  check(Number.isSafeInteger(amount) && Number(amount) > priceOf(lot), `Bid a whole number over ${priceOf(lot)}.`);

  return { send: [{ key: callerOf(turn), operation: "reserve", body: amount }], reply: "received" };
}

function offer({ state: lot, from: bidder, body: amount }: Sent<Lot, number>): Result<Lot> {
  // The lot may have changed while the money was being reserved.
  if (!lot || lot.phase === "closed" || amount <= priceOf(lot)) return { send: [refundOf({ bidder, amount })] };

  const [outbid] = lot.bids;
  const bids = [{ bidder, amount }, ...lot.bids].slice(0, BIDS_SHOWN);

  return { state: { ...lot, bids }, send: outbid ? [refundOf(outbid)] : [] };
}

function timer({ state: lot, name }: Schemas["TimerTurn"] & { state: Lot }): Result<Lot> {
  if (name === "remind") return { state: { ...lot, phase: "closing" } };

  const closed: Lot = { ...lot, phase: "closed" };
  const [winner] = lot.bids;
  if (!winner) return { state: closed };

  const payment = { key: winner.bidder, operation: "pay", body: { to: lot.seller, amount: winner.amount } };
  return { state: closed, send: [payment] };
}

function view({ state }: Call<Lot>): Result<never> {
  return { reply: state };
}

function reserve({ state, from: lot, body: amount }: Sent<Account, number>): Result<Account> {
  const account = state ?? NEW_ACCOUNT;
  if (amount > account.free) return { state: { ...account, notice: `You cannot afford ${amount}.` } };

  return {
    state: { ...account, free: account.free - amount, reserved: account.reserved + amount, notice: "" },
    send: [{ key: lot, operation: "offer", body: amount }],
  };
}

function release({ state, body: amount }: Sent<Account, number>): Result<Account> {
  const account = state ?? NEW_ACCOUNT;
  const notice = `Your bid of ${amount} was refunded.`;

  return { state: { ...account, free: account.free + amount, reserved: account.reserved - amount, notice } };
}

function pay({ state, body: { to, amount } }: Sent<Account, { to: string; amount: number }>): Result<Account> {
  const account = state ?? NEW_ACCOUNT;
  const notice = `You won, and paid ${amount}.`;

  return {
    state: { ...account, reserved: account.reserved - amount, won: account.won + 1, notice },
    send: [{ key: to, operation: "earn", body: amount }],
  };
}

function earn({ state, body: amount }: Sent<Account, number>): Result<Account> {
  const account = state ?? NEW_ACCOUNT;

  return { state: { ...account, free: account.free + amount, notice: `Your lot sold for ${amount}.` } };
}

function balance(turn: Call<Account>): Result<never> {
  // EventSource cannot send a header, so without a proxy there is no caller.
  const user = turn.headers?.["x-user"];
  check(!user || callerOf(turn) === turn.key, `This is not your account. You are signed in as ${user}.`);

  return { reply: turn.state ?? NEW_ACCOUNT };
}

export const health: Schemas["Health"] = {
  operations: ["open", "bid"],
  reads: ["view", "balance"],
  internal: ["reserve", "offer", "release", "pay", "earn"],
  nulls: "ignore",
};

/** The handlers of each kind of key. */
export const kinds = new Map<string, Record<string, (turn: never) => Result<unknown>>>([
  ["lot", { open, bid, offer, timer, view }],
  ["bidder", { reserve, release, pay, earn, balance }],
]);
