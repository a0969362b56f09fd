// Draws the ring: a circle of the owners' shares, and one cell for each partition. Both are grouped by zone and owner.

/** @import { Overview, Partition } from "./types.js" */
import { colourOf } from "./colours.js";
import { h } from "./dom.js";
import { compareNames, number } from "./format.js";

/** @typedef {Partition & {moved_from?: string}} TrackedPartition */
/** @typedef {{name: string, owners: {node: string | null, partitions: TrackedPartition[]}[]}} Zone */

/**
 * A cell shows the symbol of the first mark that applies, and the shape or pattern of all.
 * @type {{name: string, symbol: string, label: string, applies: (partition: TrackedPartition) => unknown}[]}
 */
const MARKS = [
  { name: "unserved", symbol: "×", label: "no serving owner", applies: (partition) => !partition.served },
  { name: "moving", symbol: "→", label: "moving", applies: (partition) => partition.moving_to },
  { name: "moved", symbol: "+", label: "just moved", applies: (partition) => partition.moved_from },
  { name: "short", symbol: "!", label: "missing replicas", applies: (partition) => partition.under_replicated },
];

/** @param {TrackedPartition} partition @returns {typeof MARKS} */
const marksOf = (partition) => MARKS.filter((mark) => mark.applies(partition));

/** @param {TrackedPartition} partition @returns {string} */
export const stateOf = (partition) =>
  marksOf(partition)
    .map((mark) => mark.label)
    .join(", ") || "serving";

/** @param {Overview} overview @param {TrackedPartition[]} partitions @returns {Zone[]} */
export function groupByZone({ nodes }, partitions) {
  /** @type {Map<string | null, TrackedPartition[]>} */
  const byOwner = new Map(partitions.map(({ owner }) => [owner, []]));
  for (const partition of partitions) byOwner.get(partition.owner)?.push(partition);
  const zones = new Map(nodes.flatMap(({ node, zone }) => (zone ? [[node, `Zone ${zone}`]] : [])));
  const owners = [...byOwner]
    .sort(([a], [b]) => compareNames(a ?? "", b ?? ""))
    .map(([node, partitions]) => {
      const zone = node === null || zones.size === 0 ? "" : (zones.get(node) ?? "No zone");
      return { node, partitions, zone };
    });
  const names = [...new Set(owners.map((owner) => owner.zone))].sort(compareNames);
  return names.map((name) => ({ name, owners: owners.filter((owner) => owner.zone === name) }));
}

/** @param {Zone[]} zones @param {number} total @returns {Element} */
export function circle(zones, total) {
  const gapDegrees = zones.length > 1 ? Math.min(6, 60 / zones.length) : 0;
  const partitionDegrees = (360 - gapDegrees * zones.length) / total;
  const arcs = [];
  let [angle, servedTotal] = [-90, 0];
  for (const zone of zones) {
    for (const { node, partitions } of zone.owners) {
      const served = partitions.filter((partition) => partition.served).length;
      servedTotal += served;
      for (const { owner, count } of [
        { owner: node, count: served },
        { owner: null, count: partitions.length - served },
      ]) {
        const degrees = count * partitionDegrees;
        const stroke = {
          "stroke-dasharray": `${degrees - Math.min(1, degrees / 5)} 360`,
          transform: `rotate(${angle})`,
        };
        if (count > 0) arcs.push(h("circle", { class: colourOf(owner), r: 43, pathLength: 360, ...stroke }));
        angle += degrees;
      }
    }
    angle += gapDegrees;
  }
  return h(
    "svg",
    {
      viewBox: "-50 -50 100 100",
      role: "img",
      "aria-label": `${servedTotal} of ${total} partitions have a serving owner`,
    },
    ...arcs,
    h("text", { class: "count", y: 2 }, number(servedTotal)),
    h("text", { y: 13 }, `of ${number(total)} owned`),
  );
}

/** @param {Zone} zone @param {boolean} isDense Whether the cells are too small for numbers. @returns {Element} */
export function zoneCells({ name, owners }, isDense) {
  const groups = owners.map(({ node, partitions }) =>
    h(
      "div",
      { class: colourOf(node) },
      h("div", { "aria-hidden": "true" }, h("strong", {}, node ?? "Unowned"), ` · ${number(partitions.length)}`),
      h("div", { class: "cells" }, ...partitions.map((partition) => cell(partition, isDense))),
    ),
  );
  return h(
    "div",
    { class: "zone", role: "group", "aria-label": name || "Partitions" },
    name && h("div", { class: "zone-name", "aria-hidden": "true" }, name),
    h("div", { class: "owners" }, ...groups),
  );
}

/** @param {TrackedPartition} partition @param {boolean} isDense @returns {Element} */
function cell(partition, isDense) {
  const [id, marks] = [partition.partition, marksOf(partition)];
  const label = `Partition ${id}: ${partition.owner ?? "unowned"}, ${stateOf(partition)}`;
  const classes = ["cell", ...marks.map((mark) => mark.name)].join(" ");
  const attributes = { id: `partition-${id}`, class: classes, role: "option", "data-partition": id };
  const symbol = marks.length > 0 && h("span", { class: "mark" }, marks[0].symbol);
  return h("div", { ...attributes, "aria-label": label, title: label }, !isDense && String(id), symbol);
}

/** @param {TrackedPartition[]} partitions @returns {Element[]} */
export function legend(partitions) {
  return MARKS.map(({ name, symbol, label, applies }) => {
    const count = partitions.filter(applies).length;
    const text = `${label}: ${number(count)}`;
    const button = h("button", { class: "link", "data-mark": name, title: "Select the next such partition" }, text);
    const sample = h("span", { class: `cell ${name}` }, h("span", { class: "mark" }, symbol));
    return h("li", {}, sample, " ", count > 0 ? button : text);
  });
}
