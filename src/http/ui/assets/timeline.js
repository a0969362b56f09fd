// Lists membership events: from the journal if the ring has one, and otherwise as the page observes them.

/** @import { Member, RingEvent } from "./types.js" */
import { hasCode, requestJson } from "./api.js";
import { h, note, render, table } from "./dom.js";
import { shownState } from "./nodes.js";

const EVENTS_MAX = 50;
const PAGES_MAX = 10;
const REFRESH_MS = 30_000;
/** Gives the nodes time to write the events of a change. */
const REFRESH_AFTER_CHANGE_MS = 2000;
const TIME = new Intl.DateTimeFormat(undefined, {
  weekday: "short",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
});

/** @type {Map<string, string> | undefined} */
let states;
/**
 * Oldest first.
 * @type {RingEvent[]}
 */
let observed = [];
/**
 * Oldest first.
 * @type {RingEvent[] | undefined}
 */
let journal;
let source = "Reading the journal…";
let refreshAt = 0;
let isReading = false;

/** @returns {Promise<RingEvent[]>} */
async function readJournal() {
  // The journal is read forwards, so the events that no longer fit are skipped.
  const query = new URLSearchParams({ type: "node", since: journal?.length === EVENTS_MAX ? journal[0].at : "24h" });
  const events = [];
  for (let page = 0; page < PAGES_MAX; page++) {
    const { entries, cursor } = await requestJson(`journal?${query}`);
    events.push(...entries);
    if (cursor === null) break;
    query.set("cursor", cursor);
  }
  return events.slice(-EVENTS_MAX);
}

/** @returns {Promise<void>} */
async function refresh() {
  [isReading, refreshAt] = [true, performance.now() + REFRESH_MS];
  try {
    journal = await readJournal();
    source =
      journal.length > 0
        ? `From the journal, up to the latest ${EVENTS_MAX}.`
        : "The journal has no such events in the last 24 hours.";
  } catch (error) {
    journal = undefined;
    let reason = "The journal cannot be read.";
    if (hasCode(error, "not_found")) reason = "Start nodes with --journal to keep a history.";
    if (hasCode(error, "unauthorized")) reason = "The journal needs a token for all keys.";
    source = `Changes seen while this page is open. ${reason}`;
  }
  isReading = false;
  renderEvents();
}

/** @returns {void} */
function renderEvents() {
  const rows = (journal ?? observed).map(({ at, node, type, detected_by, why, reason }) => {
    const cause = detected_by ? `detected by ${detected_by}` : (why ?? reason);
    const event = h(
      "div",
      { class: "note" },
      type.replace("node.", ""),
      cause && h("span", { class: "muted" }, ` (${cause})`),
    );
    return [h("time", { datetime: at }, TIME.format(new Date(at))), node, event];
  });
  render("timeline", note(source), rows.length > 0 && table(["Time", "Node", "Event"], rows.reverse()));
}

/** @param {Member[]} members @returns {void} */
export function updateTimeline(members) {
  const nodes = members.map((member) => ({ node: member.node, state: shownState(member) }));
  const changed = nodes.filter(({ node, state }) => states && states.get(node) !== state);
  if (nodes.length > 0) states = new Map(nodes.map(({ node, state }) => [node, state]));
  const at = new Date().toISOString();
  observed = [...observed, ...changed.map(({ node, state }) => ({ at, node, type: state }))].slice(-EVENTS_MAX);
  if (!isReading && performance.now() >= refreshAt) refresh();
  if (changed.length > 0) refreshAt = Math.min(refreshAt, performance.now() + REFRESH_AFTER_CHANGE_MS);
  renderEvents();
}
