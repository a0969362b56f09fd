// Shows one lot and the user's account. Text is only ever assigned to `textContent`, so it cannot become markup.
/** @import { Account, Lot } from "../auction.ts" */
import { call, watch } from "./ring.js";

const PHASES = { open: "Closes in", closing: "Last call", closed: "Closed" };

const query = new URLSearchParams(location.search);
const user = query.get("user") ?? "";
const lotNumber = Number(query.get("lot")) || 1;
const lotKey = `lot:${lotNumber}`;
let closesAt = 0;
let accountNotice = "";

/** @type {(id: string) => HTMLElement} */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
/** @type {(key: string) => string} */
const nameOf = (key) => key.replace("bidder:", "");

/** @param {Record<string, unknown>} texts By the IDs of their elements. @returns {void} */
function show(texts) {
  for (const [id, text] of Object.entries(texts)) byId(id).textContent = String(text);
}

/** @param {Lot | null} lot @returns {void} */
function showLot(lot) {
  show({ connection: "● Live" });
  byId("open").hidden = lot !== null;
  byId("lot").hidden = lot === null;
  if (!lot) return;

  const [highest] = lot.bids;
  const isClosed = lot.phase === "closed";
  const leader = highest ? `${isClosed ? "Sold to" : "Highest bid by"} ${nameOf(highest.bidder)}` : "No bids";
  const seller = `Lot ${lotNumber}, offered by ${nameOf(lot.seller)}`;

  show({ title: lot.title, seller, leader, price: highest?.amount ?? 0, phase: PHASES[lot.phase] });
  byId("lot").className = lot.phase;
  byId("bid").hidden = isClosed;
  byId("next").hidden = !isClosed;
  byId("bids").replaceChildren();

  for (const { bidder, amount } of lot.bids) {
    const row = byId("bids").appendChild(document.createElement("tr"));
    row.insertCell().textContent = nameOf(bidder);
    row.insertCell().textContent = String(amount);
  }

  closesAt = isClosed ? 0 : lot.closesAt;
  showClock();
}

/** @returns {void} */
function showClock() {
  const seconds = Math.max(0, Math.ceil((closesAt - Date.now()) / 1000));

  show({ clock: `${Math.floor(seconds / 60)}:${String(seconds % 60).padStart(2, "0")}` });
}

/** @param {Account} account @returns {void} */
function showAccount({ free, reserved, won, notice }) {
  accountNotice = notice;
  show({ user, free, reserved, won, notice });
  byId("account").hidden = false;
}

/** @param {string} operation Also the form's ID. @param {(fields: FormData) => unknown} bodyOf @returns {void} */
function callOnSubmit(operation, bodyOf) {
  const form = /** @type {HTMLFormElement} */ (byId(operation));

  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    show({ notice: "Sending…" });

    const sent = call(operation, lotKey, bodyOf(new FormData(form)), user);
    const notice = await sent.then(() => accountNotice).catch((error) => error.message);
    show({ notice });
  });
}

byId("sign-in").hidden = user !== "";
byId("lot-field").setAttribute("value", String(lotNumber));
byId("next").setAttribute("href", `?${new URLSearchParams({ user, lot: String(lotNumber + 1) })}`);

if (user) {
  watch("view", lotKey, showLot, (connection) => show({ connection }));
  watch("balance", `bidder:${user}`, showAccount, (notice) => show({ notice }));

  callOnSubmit("open", (fields) => ({ title: fields.get("title"), seconds: Number(fields.get("seconds")) }));
  callOnSubmit("bid", (fields) => Number(fields.get("amount")));
  setInterval(showClock, 250);
}
