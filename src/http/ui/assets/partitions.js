// Keeps the picture of the ring up to date, and selects a partition by click, arrow key or one of its keys.

/** @import { Child } from "./dom.js" */
/** @import { TrackedPartition } from "./picture.js" */
/** @import { Overview, Partition } from "./types.js" */
import { requestJson } from "./api.js";
import { byId, errorText, facts, field, h, note, onClick, render } from "./dom.js";
import { counted, number } from "./format.js";
import { circle, groupByZone, legend, stateOf, zoneCells } from "./picture.js";

const DENSE_ABOVE_PARTITIONS = 256;
/** Most moves end between two polls, so they stay marked for this long. */
const MOVED_MARK_MS = 10_000;

/** @type {Overview | undefined} */
let overview;
/** @type {TrackedPartition[]} */
let partitions = [];
/**
 * The partition numbers of each owner, as drawn.
 * @type {number[][]}
 */
let groups = [];
/** The input of the last drawing. Redrawing thousands of unchanged cells would waste the browser's time. */
let drawn = "";
/** @type {Map<number, {owner: string, previous?: string, since: number}>} */
const lastOwners = new Map();
/** @type {{partition?: number, key?: string, error?: unknown}} */
let selection = {};

/** @param {Partition} partition @returns {TrackedPartition} */
function track(partition) {
  const { partition: id, owner } = partition;
  const previous = lastOwners.get(id)?.owner;
  if (owner && owner !== previous) lastOwners.set(id, { owner, previous, since: performance.now() });
  const last = lastOwners.get(id);
  return last && performance.now() - last.since < MOVED_MARK_MS
    ? { ...partition, moved_from: last.previous }
    : partition;
}

/** @param {Overview} next @returns {void} */
export function renderPartitions(next) {
  [overview, partitions] = [next, next.partitions.map(track)];
  const settings = `up to ${counted(next.replicas, "replica")} each, ${next.consistency} consistency`;
  render("ring-settings", next.service !== "sidecar" && settings);
  const zones = groupByZone(next, partitions);
  const input = JSON.stringify(zones);
  if (input !== drawn) {
    drawn = input;
    groups = zones.flatMap((zone) => zone.owners).map((owner) => owner.partitions.map(({ partition }) => partition));
    const isDense = byId("map").classList.toggle("dense", partitions.length > DENSE_ABOVE_PARTITIONS);
    render("ring-picture", circle(zones, partitions.length));
    render("map", ...zones.map((zone) => zoneCells(zone, isDense)));
    render("legend", ...legend(partitions));
  }
  renderSelection();
}

/** @returns {HTMLElement | null} */
const selectedCell = () => document.getElementById(`partition-${selection.partition}`);

/** @returns {void} */
function renderSelection() {
  const [map, cell] = [byId("map"), selectedCell()];
  const previous = map.querySelector("[aria-selected]");
  if (previous !== cell) {
    previous?.removeAttribute("aria-selected");
    cell?.setAttribute("aria-selected", "true");
    if (cell) map.setAttribute("aria-activedescendant", cell.id);
    else map.removeAttribute("aria-activedescendant");
  }
  const partition = partitions[selection.partition ?? -1];
  if (partition) render("partition-details", ...details(partition));
  else if (selection.error) render("partition-details", errorText(selection.error));
  else render("partition-details", note("Select a partition, or type a key, to see its owner, epoch and replicas."));
}

/** @param {TrackedPartition} partition @returns {Child[]} */
function details(partition) {
  const { partition: id, owner, waits } = partition;
  const lag = overview?.nodes.find(({ node }) => node === owner)?.load?.consumer?.partitions[id];
  const service = overview?.service;
  return [
    h("h3", {}, `Partition ${id}`),
    facts({
      Key: selection.key && h("span", { class: "key" }, selection.key),
      Owner: owner ?? "none",
      Epoch: String(partition.epoch),
      Replicas: service !== "sidecar" && (partition.in_sync.join(", ") || "none"),
      State: stateOf(partition),
      "Moving to": partition.moving_to,
      "Moved from": partition.moved_from,
      Lag: lag !== undefined && number(lag),
      Waiting: waits && `for ${waits.lost.join(", ")}; ${waits.hint}`,
    }),
    h(
      "div",
      { class: "row" },
      h("button", { "data-partition-commands": id }, "Commands"),
      service === "cache" && selection.key && h("button", { "data-key": selection.key }, "View entry"),
      service === "state" && selection.key && h("button", { "data-state-key": selection.key }, "View state"),
    ),
  ];
}

/** @param {typeof selection} next @returns {void} */
function select(next) {
  selection = next;
  if (!next.key) field("find-key").value = "";
  renderSelection();
  // Scrolls the map alone. Scrolling the page would move the field in which the user is typing.
  const [map, cell] = [byId("map"), selectedCell()];
  if (
    cell &&
    (cell.offsetTop < map.scrollTop || cell.offsetTop + cell.offsetHeight > map.scrollTop + map.clientHeight)
  ) {
    map.scrollTop = cell.offsetTop - map.clientHeight / 2;
  }
}

/** @returns {Promise<void>} */
async function findKey() {
  const key = field("find-key").value;
  if (!key) return select({});
  const found = await requestJson(`owner?${new URLSearchParams({ key })}`).catch((error) => ({ error }));
  if (key === field("find-key").value) select({ key, partition: found.partition, error: found.error });
}

/**
 * Left and right step through the partitions, up and down through the owners.
 * @param {KeyboardEvent} event
 * @returns {void}
 */
function navigate(event) {
  const [all, current] = [groups.flat(), selection.partition ?? -1];
  const [index, group] = [all.indexOf(current), groups.findIndex((ids) => ids.includes(current))];
  /** @type {Record<string, number | undefined>} */
  const targets = {
    ArrowLeft: all[index - 1],
    ArrowRight: all[index + 1],
    ArrowUp: groups[group - 1]?.[0],
    ArrowDown: groups[group + 1]?.[0],
    Home: all[0],
    End: all.at(-1),
  };
  if (!(event.key in targets) || event.altKey || event.metaKey) return;
  event.preventDefault();
  select({ partition: targets[event.key] ?? selection.partition ?? all[0] });
}

/** @param {string} mark @returns {void} */
function selectNextMarked(mark) {
  const ids = [...byId("map").getElementsByClassName(mark)].map((cell) => Number(cell.getAttribute("data-partition")));
  select({ partition: ids[(ids.indexOf(selection.partition ?? -1) + 1) % ids.length] });
}

/** @returns {void} */
export function setUpPartitions() {
  onClick("data-partition", (id) => select({ partition: Number(id) }));
  onClick("data-mark", selectNextMarked);
  byId("map").addEventListener("keydown", navigate);
  byId("find-key").addEventListener("input", findKey);
}
