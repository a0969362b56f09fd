// Gives each node a colour, which it keeps while it is listed.

const COLOURS = 10;

/** @type {Map<string, number>} */
const assigned = new Map();

/**
 * Gives new nodes the lowest free numbers.
 * @param {string[]} nodes
 * @returns {void}
 */
export function assignColours(nodes) {
  for (const node of assigned.keys()) if (!nodes.includes(node)) assigned.delete(node);
  const taken = new Set(assigned.values());
  let next = 0;
  for (const node of nodes.filter((node) => !assigned.has(node))) {
    while (taken.has(next)) next++;
    assigned.set(node, next++);
  }
}

/** @param {string | null} node @returns {string} A class of style.css. */
export const colourOf = (node) => (node === null ? "no-owner" : `c${(assigned.get(node) ?? 0) % COLOURS}`);
