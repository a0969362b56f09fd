// Lists keys: the hot ones, and those with a prefix or tag.

/** @import { Overview } from "./types.js" */
import { requestJson } from "./api.js";
import { byId, errorText, field, h, note, onClick, onSubmit, render, table } from "./dom.js";
import { openEntry, setUpEditor } from "./editor.js";
import { compareNames, counted, number, visibleKey } from "./format.js";

const PAGE_KEYS = 100;
const LISTED_KEYS_MAX = 5000;
/** A page can be empty without being the last. */
const PAGES_PER_CLICK_MAX = 20;

/** @typedef {{query: URLSearchParams, keys: Set<string>, hasMore: boolean, isLoading: boolean, hint?: string}} Search */

/** @type {Search | undefined} */
let current;

/** @param {string} key @returns {Element} */
const keyButton = (key) => h("button", { class: "link key", "data-key": key }, visibleKey(key));

/** @param {Overview} overview @returns {void} */
export function renderHotKeys({ hot_keys }) {
  const rows = hot_keys.map(({ key, truncated, per_second, node }) => [
    truncated ? h("span", { class: "key" }, `${key}…`) : keyButton(key),
    number(per_second),
    node,
  ]);
  render("hot-keys", rows.length > 0 ? table(["Key", "Requests/s", "Owner"], rows) : note("No key is hot."));
}

/** @param {Search} search @returns {void} */
function renderSearch({ keys, hasMore, isLoading, hint }) {
  const isFull = keys.size >= LISTED_KEYS_MAX;
  const rest = isFull ? "; narrow the search to see others" : " so far";
  const result = `Found ${counted(keys.size, "key")}${hasMore ? rest : ""}.`;
  const advice = hint && keys.size === 0 ? ` Hint: ${hint}` : "";

  render("key-list", ...[...keys].map((key) => h("li", {}, keyButton(key))));
  render("search-status", isLoading ? "Searching…" : result + advice);
  byId("more-keys").hidden = !hasMore || isFull;
}

/** @param {Search} search @returns {Promise<void>} */
async function loadMore(search) {
  if (search.isLoading) return;
  search.isLoading = true;
  renderSearch(search);
  const found = [];
  let failure;
  try {
    for (let page = 0; page < PAGES_PER_CLICK_MAX && found.length < PAGE_KEYS && search === current; page++) {
      const { keys, cursor, hint } = await requestJson(`v1/keys?${search.query}`);
      found.push(...keys);
      search.hint ??= hint;
      search.hasMore = cursor !== null;
      if (!search.hasMore) break;
      search.query.set("cursor", cursor);
    }
  } catch (error) {
    failure = errorText(error);
  }
  search.isLoading = false;
  if (search !== current) return;
  for (const key of found.sort(compareNames)) search.keys.add(key);
  renderSearch(search);
  if (failure) render("search-status", failure);
}

/** @returns {void | Promise<void>} */
function startSearch() {
  const [kind, text] = [field("search-kind").value, field("search-text").value];
  if (!text && kind !== "prefix") return render("search-status", errorText(`Enter a ${kind}.`));
  if (kind === "key") return openEntry(text);
  const query = new URLSearchParams({ limit: String(PAGE_KEYS), ...(text && { [kind]: text }) });
  current = { query, keys: new Set(), hasMore: false, isLoading: false };
  return loadMore(current);
}

/**
 * Updates the list without another scan of the ring.
 * @param {string} key
 * @param {string[] | null} tags Null if the key was deleted.
 * @returns {void}
 */
function onWritten(key, tags) {
  if (current) {
    const [prefix, tag] = [current.query.get("prefix") ?? "", current.query.get("tag")];
    if (tags && key.startsWith(prefix) && (tag === null || tags.includes(tag))) current.keys.add(key);
    else current.keys.delete(key);
    renderSearch(current);
  }
  if (!tags) render("search-status", "Deleted ", h("span", { class: "key" }, visibleKey(key)));
}

/** @returns {void} */
export function setUpKeys() {
  setUpEditor(onWritten);
  onSubmit("key-search", startSearch);
  onClick("data-key", openEntry);
  byId("more-keys").addEventListener("click", () => current && loadMore(current));
}
