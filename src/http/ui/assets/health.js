// The lines on health, durability and capacity, the notice about stale data, and the active alerts.

/** @import { Alert, Overview } from "./types.js" */
import { byId, h, render } from "./dom.js";
import { bytes, counted, duration, percent } from "./format.js";

const VERDICTS = {
  healthy: { tone: "good", symbol: "✓", label: "Healthy" },
  degraded: { tone: "warn", symbol: "▲", label: "Degraded" },
  unavailable: { tone: "bad", symbol: "✕", label: "Unavailable" },
  unknown: { tone: "neutral", symbol: "?", label: "Unknown" },
};
/** Alerts of one kind share a hint, so they are shown together, with details for this many nodes. */
const DETAILS_MAX = 3;

/**
 * @param {Overview | undefined} overview
 * @param {string} failure Why the overview is out of date, if it is.
 * @param {number} ageSeconds
 * @returns {void}
 */
export function renderHealth(overview, failure, ageSeconds) {
  const health = failure ? undefined : overview?.health;
  const { tone, symbol, label } = VERDICTS[health?.status ?? "unknown"];
  byId("health").className = tone;
  const verdict = h("strong", {}, h("span", { "aria-hidden": "true" }, `${symbol} `), label);
  render("health", verdict, " ", health?.reasons.join("; ") ?? (failure || "connecting"));
  // A hidden tab does not poll, so its title makes no claim.
  const title = [!document.hidden && health && label, overview?.ring, "nats-ring"].filter(Boolean).join(" · ");
  if (document.title !== title) document.title = title;

  const stale = failure
    ? overview &&
      `The last update was ${duration(Math.round(ageSeconds))} ago. Retrying; you can also open another node.`
    : overview?.stale && `${overview.stale}, so this is the last state that it knew.`;
  render("stale", h("strong", {}, "Stale data. "), stale);
  byId("stale").hidden = !stale;
  byId("dashboard").classList.toggle("is-stale", Boolean(stale));

  renderDurability(overview?.durability);
  renderCapacity(overview?.capacity);
}

/** @param {Overview["durability"]} durability @returns {void} */
function renderDurability(durability) {
  byId("durability").hidden = !durability;
  if (!durability) return;

  const { summary, missing } = durability;
  const steps = missing.length > 0 ? [h("strong", {}, " For production: "), `${missing.join("; ")}.`] : [];

  byId("durability").className = missing.length > 0 ? "warn" : "neutral";
  render("durability", h("strong", {}, "Durability: "), `${summary}.`, ...steps);
}

/** @param {Overview["capacity"]} capacity @returns {void} */
function renderCapacity(capacity) {
  byId("capacity").hidden = !capacity;
  if (!capacity) return;

  const { used_bytes, capacity_bytes, quota_bytes, quota_set_by, fullest_partition } = capacity;
  const size = `${capacity.partial ? "at least " : ""}${bytes(used_bytes)} of ${bytes(capacity_bytes)}`;
  const parts = [`${size} used (${percent(used_bytes / capacity_bytes)})`];

  if (fullest_partition !== null) {
    const share = percent(capacity.fullest_partition_bytes / quota_bytes);
    parts.push(`the fullest partition, ${fullest_partition}, uses ${share} of its ${bytes(quota_bytes)}`);
  }

  if (quota_set_by) parts.push(`${quota_set_by} has the smallest quota, which applies to all nodes`);

  render("capacity", h("strong", {}, "Capacity: "), `${parts.join("; ")}.`);
}

/** @param {Overview} overview @returns {void} */
export function renderAlerts({ alerts, partitions }) {
  const names = [...new Set(alerts.map((alert) => alert.name))].sort();
  const waits = partitions.flatMap((partition) => partition.waits ?? []);
  const awaited = [...new Set(waits.flatMap((wait) => wait.lost))].sort();
  const loss =
    waits.length > 0 &&
    h(
      "li",
      { class: "bad" },
      h("strong", {}, `${counted(waits.length, "partition")} waiting for ${awaited.join(", ")}`),
      advice(waits[0].hint),
    );
  render("alerts", loss, ...names.map((name) => alertGroup(alerts.filter((alert) => alert.name === name))));
}

/** @param {string} hint @returns {Element} */
const advice = (hint) => h("p", {}, h("strong", {}, "What to do: "), hint);

/** @param {Alert[]} alerts @returns {Element} */
function alertGroup(alerts) {
  const details = alerts
    .slice(0, DETAILS_MAX)
    .map(({ node, detail, raised_seconds_ago }) =>
      h("p", {}, node && `${node}: `, detail, h("span", { class: "muted" }, ` (for ${duration(raised_seconds_ago)})`)),
    );
  const others = alerts
    .slice(DETAILS_MAX)
    .map((alert) => alert.node)
    .join(", ");
  return h(
    "li",
    { class: "warn" },
    h("strong", {}, alerts[0].name),
    ...details,
    others && h("p", {}, `Also on ${others}`),
    advice(alerts[0].hint),
  );
}
