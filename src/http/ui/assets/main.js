// Polls the node, and passes each response to the parts of the page.

/** @import { Overview, Sample } from "./types.js" */
import { authentication, requestJson } from "./api.js";
import { renderCharts } from "./charts.js";
import { setUpCommands } from "./commands.js";
import { byId, onClick, render } from "./dom.js";
import { renderAlerts, renderHealth } from "./health.js";
import { renderHotKeys, setUpKeys } from "./keys.js";
import { acceptLogin, isLoggedIn, isLoginNeeded, renderRights, setUpLogin } from "./login.js";
import { renderNodes, renderWorkers } from "./nodes.js";
import { renderPartitions, setUpPartitions } from "./partitions.js";
import { setUpState } from "./state.js";
import { updateTimeline } from "./timeline.js";

const TICK_MS = 250;
const POLL_TIMEOUT_MS = 15_000;
/** A response that is this much overdue makes the page stale. */
const STALE_AFTER_MS = 3000;
const HISTORY_INTERVAL_MS = 2000;

/** @type {Overview | undefined} */
let overview;
/** Wall-clock time, because the monotonic clock stops while a laptop sleeps. */
let receivedAt = Date.now();
/** Why the last poll failed, if it did. */
let failure = "";

/** @returns {number} The node's work for one poll grows with the number of partitions. */
const pollIntervalMs = () => 1000 * Math.ceil((overview?.partitions.length || 1) / 1500);

/**
 * Repeats `load` while the page is visible and logged in, never twice at once.
 * @param {() => Promise<void>} load
 * @param {() => number} intervalMs
 * @returns {void}
 */
function poll(load, intervalMs) {
  const step = async () => {
    const isActive = !document.hidden && !isLoginNeeded();
    try {
      if (isActive) await load();
    } finally {
      setTimeout(step, isActive ? intervalMs() : TICK_MS);
    }
  };
  step();
}

/** @returns {Promise<void>} */
async function loadOverview() {
  const { token } = authentication;
  try {
    /** @type {Overview} */
    const next = await requestJson("v1/overview", { timeoutMs: POLL_TIMEOUT_MS });
    if (!acceptLogin(token, next)) return renderConnection();

    renderOverview(next);
    if (!overview) poll(loadHistory, () => HISTORY_INTERVAL_MS);
    [overview, receivedAt, failure] = [next, Date.now(), ""];
  } catch (error) {
    failure = error instanceof Error && !isLoginNeeded() ? error.message : "";
  }
  renderConnection();
}

/** @type {{samples: Sample[], receivedAt: number}} */
let history = { samples: [], receivedAt };

/** @returns {Promise<void>} */
async function loadHistory() {
  // After a failure the old samples move to the left, and leave a gap.
  const response = await requestJson("v1/history", { timeoutMs: POLL_TIMEOUT_MS }).catch(() => null);
  if (response) history = { samples: response.samples, receivedAt: Date.now() };
  const ageSeconds = (Date.now() - history.receivedAt) / 1000;
  const aged = history.samples.map((sample) => ({ ...sample, seconds_ago: sample.seconds_ago + ageSeconds }));
  if (overview) renderCharts(overview, aged);
}

/** @param {Overview} next @returns {void} */
function renderOverview(next) {
  render("source", `as seen by ${next.node}`);
  for (const element of document.querySelectorAll("[data-service]")) {
    element.toggleAttribute("hidden", !element.getAttribute("data-service")?.split(" ").includes(next.service));
  }
  renderRights(next);
  renderAlerts(next);
  renderNodes(next);
  renderPartitions(next);
  (next.service === "cache" ? renderHotKeys : renderWorkers)(next);
  updateTimeline(next.nodes);
}

/** @returns {void} */
function renderConnection() {
  const ageMs = Date.now() - receivedAt;
  const isOverdue = ageMs > pollIntervalMs() + STALE_AFTER_MS;
  const shown = isLoggedIn() ? overview : undefined;
  renderHealth(shown, failure || (isOverdue ? "waiting for the node" : ""), ageMs / 1000);
  byId("dashboard").hidden = byId("sections").hidden = !shown;
  byId("health").hidden = isLoginNeeded();
  for (const id of ["source", "rights"]) byId(id).hidden = !shown;
  render("ring-name", shown?.ring ?? "nats-ring");
}

onClick("data-close", (_, button) => button.closest("dialog")?.close());
setUpLogin(renderConnection);
setUpCommands(() => overview);
setUpPartitions();
setUpKeys();
setUpState();
poll(loadOverview, pollIntervalMs);
setInterval(renderConnection, TICK_MS);
