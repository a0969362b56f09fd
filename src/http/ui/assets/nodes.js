// The tables of nodes and, for a ring of sidecars, of their workers.

/** @import { Consumer, Member, Overview } from "./types.js" */
import { assignColours, colourOf } from "./colours.js";
import { h, render, table } from "./dom.js";
import { NONE, bytes, compareNames, counted, duration, number, percent } from "./format.js";

/** @type {Record<string, string>} */
const STATE_TONES = { active: "good", unreachable: "bad", withdrawn: "bad" };
const LAGGING_PARTITIONS_MAX = 3;

/** @param {string} tone @param {string} text @returns {Element} */
const badge = (tone, text) => h("span", { class: `badge ${tone}` }, text);

/** @param {Member} member @returns {Element} */
const name = ({ node }) => h("span", {}, h("span", { class: `swatch ${colourOf(node)}` }), node);

/**
 * A suspended node cannot update its membership record, so the record's state is out of date. A withdrawn node needs
 * no lease.
 * @param {Member} member
 * @returns {string}
 */
export const shownState = ({ state, suspended }) => (suspended && state !== "withdrawn" ? "suspended" : state);

/** @param {Member} member @returns {boolean} */
const isHealthy = (member) => shownState(member) === "active" && !member.load?.degraded;

/**
 * The nodes that have not left, with those that need attention first.
 * @param {Overview} overview
 * @returns {Member[]}
 */
function listed({ nodes }) {
  const present = nodes.filter((member) => member.state !== "left");
  return present.sort((a, b) => Number(isHealthy(a)) - Number(isHealthy(b)) || compareNames(a.node, b.node));
}

/** @param {Member} member @returns {Element} */
function status(member) {
  const { load, cordoned, coordinator } = member;
  const state = shownState(member);
  const roles = [cordoned && "cordoned", coordinator && "coordinator"].filter(Boolean).join(", ");
  return h(
    "span",
    {},
    badge(STATE_TONES[state] ?? "warn", state),
    " ",
    load?.degraded && badge("warn", "degraded"),
    " ",
    h("span", { class: "muted" }, roles),
  );
}

/** @param {Member} member @returns {number | null} The fraction of the node's memory for entries that is in use. */
const fullness = ({ activity }) => (activity?.capacity_bytes ? activity.entry_bytes / activity.capacity_bytes : null);

/** @param {Member} member @returns {string[]} */
function occupancy(member) {
  const { activity } = member;
  const fraction = fullness(member);
  const used = fraction === null ? NONE : `${percent(fraction)} of ${bytes(activity?.capacity_bytes)}`;
  return [number(activity?.owned_entries), number(activity?.evicted), used];
}

/** @param {Member[]} members @returns {string} */
function describeState(members) {
  const keys = members.reduce((sum, { activity }) => sum + (activity?.owned_entries ?? 0), 0);
  const isPartial = members.some(({ owned, activity }) => owned > 0 && activity?.owned_entries == null);
  return `${isPartial ? "at least " : ""}${counted(keys, "key")} with state`;
}

/** @param {Member[]} members @returns {string} */
function describeOccupancy(members) {
  const fractions = members.flatMap((member) => fullness(member) ?? []);
  if (fractions.length === 0) return "";

  const entries = members.reduce((sum, { activity }) => sum + (activity?.owned_entries ?? 0), 0);
  const isPartial = members.some(({ owned, activity }) => owned > 0 && activity?.owned_entries == null);
  const total = counted(entries, "entry", "entries");
  if (isPartial) return `at least ${total}; some nodes reported no figures`;

  // Each node evicts independently, so a mean would hide a full one.
  return `${total}; the fullest cache is at ${percent(Math.max(...fractions))}`;
}

/** @param {Overview} overview @returns {void} */
export function renderNodes(overview) {
  const members = listed(overview);
  assignColours(members.map((member) => member.node).sort(compareNames));

  const isCache = overview.service === "cache";
  const isState = overview.service === "state";
  const headings = [
    "Node",
    "Status",
    "Zone",
    "Partitions",
    ...(isCache ? ["Entries", "Evictions", "Cache used"] : []),
    ...(isState ? ["Keys", "State with replicas"] : []),
    "Memory",
    "CPU",
    "Requests/s",
    "Lease margin",
    "Version",
    "Operations",
  ];
  const rows = members.map((member) => [
    name(member),
    status(member),
    member.zone ?? NONE,
    number(member.owned),
    ...(isCache ? occupancy(member) : []),
    ...(isState ? [number(member.activity?.owned_entries), bytes(member.activity?.entry_bytes)] : []),
    bytes(member.activity?.resident_bytes),
    percent(member.load?.cpu),
    number(member.activity?.requests_per_second),
    duration(member.activity?.lease_margin_seconds),
    member.version,
    h(
      "button",
      { class: "link", "data-node-commands": member.node, "aria-label": `Commands for ${member.node}` },
      "Commands",
    ),
  ]);
  render("node-table", table(headings, rows));

  const states = members.map(shownState);
  const counts = [...new Set(states)].map((state) => `${states.filter((other) => other === state).length} ${state}`);
  render("node-counts", counts.join(", "));
  render("occupancy", (isState ? describeState : describeOccupancy)(members));
}

/** @param {Overview} overview @returns {void} */
export function renderWorkers(overview) {
  const members = listed(overview);
  const consumes = members.some((member) => member.load?.consumer);
  const rows = members.map((member) => {
    const down = overview.alerts.find((alert) => alert.name === "service-down" && alert.node === member.node);
    const isUp = ["active", "draining"].includes(member.state) && !down;
    const worker = isUp
      ? badge("good", "up")
      : h("div", { class: "note" }, down ? badge("bad", "down") : badge("warn", "unknown"), " ", down?.detail);
    return [name(member), worker, number(member.owned), ...(consumes ? progress(member.load?.consumer) : [])];
  });
  const stream = [
    "Stream",
    "Lag",
    "Handled",
    "Failed attempts",
    "Dead letters",
    "Blocked keys",
    "Partitions most behind",
  ];
  render("worker-table", table(["Sidecar", "Worker", "Partitions", ...(consumes ? stream : [])], rows));
}

/** @param {Partial<Consumer>} consumer @returns {string[]} */
function progress({ stream = NONE, partitions = {}, lag, handled, failures, dead_lettered, blocked_keys } = {}) {
  const lagging = Object.entries(partitions)
    .filter(([, lag]) => lag > 0)
    .sort(([, a], [, b]) => b - a);
  const worst = lagging.slice(0, LAGGING_PARTITIONS_MAX).map(([partition, lag]) => `#${partition} by ${number(lag)}`);
  return [stream, ...[lag, handled, failures, dead_lettered, blocked_keys].map(number), worst.join(", ") || NONE];
}
