// Lists, shows and deletes the state of stateful workers.

import { hasCode, request, requestJson } from "./api.js";
import { byId, dialog, errorText, facts, field, h, onClick, onSubmit, render, table } from "./dom.js";
import { NONE, bytes, counted, duration, latency, number, visibleKey } from "./format.js";

const PAGE_KEYS = 100;
const LISTED_KEYS_MAX = 5000;
const REFRESH_MS = 1000;
/** Leaves the browser connections for the page's polls. */
const CONCURRENT_REPORTS = 4;

/** @typedef {{key: string, state_bytes: number, timer: number | null, error?: string}} Summary */
/** @typedef {{kind: string, name: string | null, peer?: string | null, sequence: number | null}} Cause */
/** @typedef {{attempts: number, last_error: string | null, next_attempt: number, waits_for?: string | null}} Retry */
/** @typedef {Cause & Retry & {count: number}} Waiting */
/** @typedef {{name: string, operation: string, stage: string, obstacle: string | null}} JobStage */
/** @typedef {JobStage & Retry & {progress: string | null}} Job */
/** @typedef {Cause & {attempt: number, outcome: string, age: number, duration: number}} Turn */
/** @typedef {{prefix: string, failing: boolean, keys: Summary[], cursor: string | null, isLoading: boolean}} Listing */

/** @type {Listing | undefined} */
let listing;
/** The key in the dialog. A new object for each opening, so that a late response to an earlier one is ignored. */
let shown = { key: "", status: "" };

/** In the query, because a browser would resolve a key such as `..` in a path. @param {string} key @returns {string} */
const pathOf = (key) => `v1/state/?${new URLSearchParams({ key })}`;

/** @param {number | null} seconds @returns {string} */
function describeTimer(seconds) {
  if (seconds === null) return NONE;
  return seconds === 0 ? "due" : `in ${duration(seconds)}`;
}

/** @param {Listing} shownListing @returns {void} */
function renderListing({ keys, cursor, failing, isLoading }) {
  const headings = ["Key", "Size", "Timer", ...(failing ? ["Error"] : [])];
  const rows = keys.map(({ key, state_bytes, timer, error }) => [
    h("button", { class: "link key", "data-state-key": key }, visibleKey(key)),
    bytes(state_bytes),
    describeTimer(timer),
    ...(failing ? [error ? errorText(error) : NONE] : []),
  ]);
  const isFull = keys.length >= LISTED_KEYS_MAX;
  const rest = isFull ? "; narrow the search to see others" : " so far";

  render("state-list", rows.length > 0 && table(headings, rows));
  render("state-status", isLoading ? "Searching…" : `Found ${counted(keys.length, "key")}${cursor ? rest : ""}.`);
  byId("state-list").hidden = rows.length === 0;
  byId("more-state").hidden = cursor === null || isFull;
}

/** Only a key's report has its error. @param {Summary} summary @returns {Promise<void>} */
async function loadError(summary) {
  // The key may have recovered since it was listed.
  const { waiting = [], jobs = [] } = await requestJson(pathOf(summary.key)).catch(() => ({}));

  summary.error = [...waiting, ...jobs].find((work) => work.last_error)?.last_error;
}

/** @param {Listing} current @returns {Promise<void>} */
async function loadPage(current) {
  if (current.isLoading) return;
  current.isLoading = true;
  renderListing(current);

  const { prefix, failing, cursor } = current;
  const query = new URLSearchParams({ prefix, limit: String(PAGE_KEYS), ...(cursor && { cursor }) });
  if (failing) query.set("failing", "true");

  let failure;
  try {
    const page = await requestJson(`v1/state?${query}`);
    for (let start = 0; failing && current === listing && start < page.keys.length; start += CONCURRENT_REPORTS) {
      await Promise.all(page.keys.slice(start, start + CONCURRENT_REPORTS).map(loadError));
    }

    current.keys.push(...page.keys);
    current.cursor = page.cursor;
  } catch (error) {
    failure = errorText(error);
  }

  current.isLoading = false;
  if (current !== listing) return;
  renderListing(current);
  if (failure) render("state-status", failure);
}

/**
 * Shows the key until the dialog closes. It polls, because failed turns and retries change the report without changing
 * the key, and a worker need not have a read to watch.
 * @param {string} key @returns {Promise<void>}
 */
async function openState(key) {
  const opening = { key, status: "" };
  shown = opening;

  render("state-key", visibleKey(key));
  renderNoState();
  renderStatus("Loading…");
  if (!dialog("state-entry").open) dialog("state-entry").showModal();

  while (opening === shown && dialog("state-entry").open) {
    if (!document.hidden) await refreshShown();
    await new Promise((resolve) => setTimeout(resolve, REFRESH_MS));
  }
}

/** @returns {Promise<void>} */
async function refreshShown() {
  const refreshing = shown;

  try {
    const text = new TextDecoder().decode((await request(pathOf(refreshing.key))).body);
    if (refreshing !== shown) return;

    renderState(text);
    renderStatus("");
  } catch (error) {
    if (refreshing !== shown) return;
    if (!hasCode(error, "not_found")) return renderStatus(errorText(error));

    renderNoState();
    renderStatus("No state.");
  }
}

/** The same status leaves the steps of a deletion alone. @param {string | Element} status @returns {void} */
function renderStatus(status) {
  const text = typeof status === "string" ? status : String(status.textContent);
  if (text === shown.status) return;

  shown.status = text;
  render("state-result", status);
  byId("state-delete").hidden = text !== "";
  byId("state-confirm").hidden = true;
}

/** @returns {void} */
function renderNoState() {
  render("state-facts");
  render("state-jobs");
  renderActivity([], []);
  field("state-value").value = "";
}

/** @param {Cause} cause @returns {string} */
function describeCause({ kind, sequence, name, peer }) {
  const direction = kind === "outgoing" ? "to" : "from";
  const otherEnd = peer ? `${direction} ${peer}` : null;

  return [kind, sequence, name, otherEnd].filter((word) => word !== null).join(" ");
}

/** @param {Waiting} work @returns {Element} */
function describeWaiting(work) {
  const behind = work.count > 1 ? ` and ${number(work.count - 1)} more` : "";
  const failure = { "Failed attempts": number(work.attempts), "Last error": errorText(work.last_error) };

  return facts({
    Waiting: describeCause(work) + behind,
    ...(work.last_error !== null && failure),
    "Next attempt": work.waits_for ? `when key ${work.waits_for} has room` : describeTimer(work.next_attempt),
  });
}

/** @param {Job} job @returns {Element} */
function describeJob(job) {
  const failure = { "Failed attempts": number(job.attempts), "Last error": errorText(job.last_error) };
  const start = job.obstacle ? { "Cannot start": job.obstacle } : { "Next attempt": describeTimer(job.next_attempt) };

  return facts({
    Job: `${job.name} (${job.operation}): ${job.stage}`,
    ...(job.progress !== null && { Progress: job.progress }),
    ...(job.last_error !== null && failure),
    ...(job.stage === "waiting" && start),
  });
}

/** @param {Waiting[]} waiting @param {Turn[]} turns @returns {void} */
function renderActivity(waiting, turns) {
  const rows = turns.map((turn) => [
    describeCause(turn),
    number(turn.attempt),
    turn.outcome,
    latency(turn.duration),
    `${duration(turn.age)} ago`,
  ]);

  render("state-waiting", ...waiting.map(describeWaiting));
  render("state-turns", table(["Last turns", "Attempt", "Outcome", "Duration", "Started"], rows));
  byId("state-turns").hidden = rows.length === 0;
}

/** @param {string} text The response for one key. @returns {void} */
function renderState(text) {
  const { timer, timers = {}, pending_messages, jobs = [], waiting = [], turns = [] } = JSON.parse(text);
  const named = Object.entries(timers).map(([name, seconds]) => [`Timer ${name}`, describeTimer(seconds)]);
  const allTimers = { Timer: describeTimer(timer), ...Object.fromEntries(named) };

  render("state-facts", facts({ ...allTimers, "Unpublished messages": number(pending_messages) }));
  render("state-jobs", ...jobs.map(describeJob));
  renderActivity(waiting, turns);

  // The state is the last field. It is cut from the text, because parsing would round large numbers.
  field("state-value").value = text.replace(/^.*?,"pending_messages":\d+,"state":(.*)\}$/s, "$1");
}

/** @returns {Promise<void>} */
async function deleteShown() {
  const deleting = shown;
  byId("state-confirm").hidden = true;
  render("state-result", "Deleting…");

  try {
    await request(pathOf(deleting.key), { method: "DELETE" });
  } catch (error) {
    if (deleting !== shown) return;

    const hasNoData = hasCode(error, "not_found");
    render("state-result", errorText(hasNoData ? "Not deleted: the key has no state, timers or jobs." : error));
    byId("state-delete").hidden = false;
    return;
  }

  if (deleting === shown) dialog("state-entry").close();
  if (listing) {
    listing.keys = listing.keys.filter(({ key }) => key !== deleting.key);
    renderListing(listing);
  }
  render("state-status", "Deleted ", h("span", { class: "key" }, visibleKey(deleting.key)));
}

/** @returns {void} */
export function setUpState() {
  onSubmit("state-search", () => {
    const failing = field("state-failing").checked;
    listing = { prefix: field("state-prefix").value, failing, keys: [], cursor: null, isLoading: false };
    return loadPage(listing);
  });
  onClick("data-state-key", openState);

  byId("more-state").addEventListener("click", () => listing && loadPage(listing));
  byId("state-confirm").addEventListener("click", deleteShown);
  byId("state-delete").addEventListener("click", () => {
    byId("state-delete").hidden = true;
    byId("state-confirm").hidden = false;
    render("state-result", "This deletes the key's state, timers and jobs, and cannot be undone.");
    byId("state-close").focus();
  });
}
