// The dialog that shows, saves and deletes one entry.

/** @import { Draft, Entry } from "./entries.js" */
import { hasCode } from "./api.js";
import { byId, dialog, errorText, facts, field, onSubmit, render } from "./dom.js";
import { currentTtl, deleteEntry, readEntry, toBase64, writeEntry } from "./entries.js";
import { bytes, duration } from "./format.js";

/**
 * One opening of the dialog. A response that belongs to an earlier one must not change the fields.
 * @typedef {{key?: string, entry?: Entry | null, isBusy?: boolean, isTtlEdited?: boolean}} Editing
 */

/** @type {Editing} */
let current = {};

/** @param {Uint8Array} value @returns {string | null} Null if a text field would change or hide some of the bytes. */
function asText(value) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(value);
    return /[^\P{Cc}\t\n]/u.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** @param {Editing} editing `entry` is null for a new entry, and missing until it has been read. @returns {void} */
function fill(editing) {
  const { key, entry } = editing;
  const value = entry?.value ?? new Uint8Array();
  const text = asText(value);
  render("entry-title", entry === null ? "New entry" : "Entry");
  render("entry-facts", entry && facts({
    Version: entry.version,
    TTL: entry.ttlSeconds === null ? "none" : `${duration(entry.ttlSeconds)}${entry.slides ? ", renewed by each use" : ""}`,
    Size: bytes(value.length),
    Partition: String(entry.partition),
    Tags: !entry.tags && "unknown, because the owner runs an older version; saving would remove them",
  }));
  field("entry-key").value = key ?? "";
  field("entry-key").readOnly = key !== undefined;
  field("entry-value").value = text ?? toBase64(value);
  field("entry-base64").checked = text === null;
  field("entry-type").value = entry?.contentType ?? "text/plain";
  field("entry-ttl").value = entry?.ttlSeconds ? String(Math.ceil(entry.ttlSeconds)) : "";
  field("entry-ttl").placeholder = entry ? "none" : "the ring's default, if any";
  field("entry-tags").value = entry?.tags?.join("\n") ?? "";
  editing.isTtlEdited = false;
  byId("entry-fields").hidden = entry === undefined;
  byId("entry-save").hidden = field("entry-save").disabled = entry !== null && !entry?.tags;
  byId("entry-reload").hidden = key === undefined;
  byId("entry-delete").hidden = !entry;
}

/** @returns {Uint8Array} */
function typedValue() {
  const text = field("entry-value").value;
  if (!field("entry-base64").checked) return new TextEncoder().encode(text);
  try {
    return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
  } catch {
    throw new Error("The value is not valid base64.");
  }
}

/** @param {Editing} editing @returns {Promise<Draft>} */
async function draftOf({ key = field("entry-key").value, entry, isTtlEdited }) {
  const [value, contentType] = [typedValue(), field("entry-type").value.trim()];
  const tags = field("entry-tags").value.split("\n").filter(Boolean);
  const typedTtl = field("entry-ttl").valueAsNumber || (entry ? "none" : "default");
  return { key, value, contentType, tags, ttl: entry && !isTtlEdited ? await currentTtl(key) : typedTtl };
}

/**
 * Runs one action at a time, and shows its result.
 * @param {string} progress @param {(editing: Editing) => Promise<string>} action @returns {Promise<void>}
 */
async function run(progress, action) {
  const editing = current;
  if (editing.isBusy) return;
  editing.isBusy = true;
  render("entry-status", progress);
  const result = await action(editing).catch(errorText);
  editing.isBusy = false;
  if (editing === current) render("entry-status", result);
}

/** @param {Editing} editing @returns {Promise<string>} */
async function load(editing) {
  editing.entry = await readEntry(editing.key ?? "");
  if (editing === current) fill(editing);
  return editing.entry ? "" : "This key does not exist. Saving creates it.";
}

/** @param {Error} error @param {Editing} editing @returns {never} */
function failWrite(error, { entry }) {
  if (hasCode(error, "no_response")) throw new Error(`Outcome unknown: ${error.message}. Check the entry before you retry.`);
  if (!hasCode(error, "precondition_failed")) throw error;
  throw new Error(entry
    ? "Not saved: the entry has changed or expired since it was loaded. Reload it."
    : "Not saved: this key already exists.");
}

/** @param {Editing} editing @returns {void} */
function open(editing) {
  current = editing;
  fill(editing);
  render("entry-status");
  dialog("entry").showModal();
}

/** @param {string} key @returns {Promise<void>} */
export function openEntry(key) {
  open({ key });
  return run("Loading…", load);
}

/** @param {(key: string, tags: string[] | null) => void} onWritten Gets no tags after a deletion. @returns {void} */
export function setUpEditor(onWritten) {
  byId("new-entry").addEventListener("click", () => open({ entry: null }));
  byId("entry-reload").addEventListener("click", () => run("Loading…", load));
  byId("entry-ttl").addEventListener("input", () => (current.isTtlEdited = true));
  onSubmit("entry-form", () => run("Saving…", async (editing) => {
    const draft = await draftOf(editing);
    await writeEntry(draft, editing.entry?.version).catch((error) => failWrite(error, editing));
    editing.key = draft.key;
    onWritten(draft.key, draft.tags);
    return load(editing).then(() => "Saved.", (error) => `Saved, but not reloaded: ${error.message}`);
  }));
  byId("entry-delete").addEventListener("click", () => {
    render("confirm-key", current.key);
    if (!current.isBusy) dialog("confirm").showModal();
  });
  byId("confirm-delete").addEventListener("click", () => run("Deleting…", async (editing) => {
    const key = editing.key ?? "";
    dialog("confirm").close();
    await deleteEntry(key).catch((error) => failWrite(error, editing));
    if (editing === current) dialog("entry").close();
    onWritten(key, null);
    return "";
  }));
}
