// The dialog that loads, saves and deletes one entry.

/** @import { Content, Entry } from "./entries.js" */
import { hasCode } from "./api.js";
import { byId, dialog, errorText, field, onSubmit, render } from "./dom.js";
import { changeTtl, currentTtl, deleteEntry, readEntry, writeEntry } from "./entries.js";
import { convertValue, fillForm, lockForm, typedContent, typedTtlSeconds } from "./entry-form.js";
import { visibleKey } from "./format.js";

/**
 * One opening of the dialog. A response that belongs to an earlier one must not change the fields.
 * @typedef {{key?: string, entry?: Entry | null, isBusy?: boolean, isEdited?: boolean, isTtlEdited?: boolean}} Editing
 */

/** @type {Editing} */
let current = {};
/**
 * Gets no tags after a deletion.
 * @type {(key: string, tags: string[] | null) => void}
 */
let onWritten = () => {};

/**
 * Runs one action at a time, and shows its result.
 * @param {string} progress
 * @param {(editing: Editing) => Promise<string>} action
 * @returns {Promise<void>}
 */
async function run(progress, action) {
  const editing = current;
  if (editing.isBusy) return;
  editing.isBusy = true;
  lockForm(true);
  render("entry-status", progress);
  const result = await action(editing).catch(errorText);
  editing.isBusy = false;
  if (editing !== current) return;
  lockForm(false);
  render("entry-status", result);
}

/** @param {Editing} editing @returns {Promise<string>} */
async function load(editing) {
  editing.entry = await readEntry(editing.key ?? "");
  editing.isEdited = editing.isTtlEdited = false;
  if (editing === current) fillForm(editing.key, editing.entry);
  return editing.entry ? "" : "This key does not exist. Saving creates it.";
}

/** @param {Error} error @param {Editing} editing @returns {never} */
function failWrite(error, editing) {
  if (hasCode(error, "no_response"))
    throw new Error(`Outcome unknown: ${error.message}. Check the entry before you retry.`);
  if (!hasCode(error, "precondition_failed") && !hasCode(error, "not_found")) throw error;
  if (!editing.entry) throw new Error("Not saved: this key already exists.");
  if (editing === current) byId("entry-overwrite").hidden = false;
  throw new Error("Not saved: the entry has changed or expired since it was loaded. Reload it, or overwrite it.");
}

/** @param {Entry} loaded @param {Content} typed @returns {Partial<Content>} The fields that the user has changed. */
function changesTo(loaded, { value, contentType, tags }) {
  const hasValue = loaded.value.length === value.length && loaded.value.every((byte, index) => byte === value[index]);
  return {
    ...(!hasValue && { value }),
    ...(loaded.contentType !== contentType && { contentType }),
    ...(loaded.tags?.join("\n") !== tags.join("\n") && { tags }),
  };
}

/**
 * @param {Editing} editing
 * @param {boolean} overwrites Whether to replace a newer version.
 * @returns {Promise<string>}
 */
async function save(editing, overwrites) {
  const [key, typed, seconds] = [editing.key ?? field("entry-key").value, typedContent(), typedTtlSeconds()];
  const entry = overwrites ? await readEntry(key) : editing.entry;
  const changes = editing.entry ? changesTo(editing.entry, typed) : typed;
  // An overwrite keeps the other client's changes to the fields that the user has left alone.
  const content = { ...(entry ?? typed), tags: entry?.tags ?? typed.tags, ...changes };
  let write;
  if (Object.keys(changes).length > 0) {
    const isDefault = editing.entry ? editing.entry.slides && !editing.isTtlEdited : !seconds;
    const typedTtl = isDefault ? "default" : (seconds ?? "none");
    write = writeEntry(key, content, entry && !editing.isTtlEdited ? await currentTtl(key) : typedTtl, entry?.version);
  } else if (editing.isTtlEdited) {
    if (!entry) throw new Error("Not saved: the entry no longer exists.");
    write = changeTtl(key, seconds, entry.version);
  }
  await write?.catch((error) => failWrite(error, editing));
  editing.key = key;
  onWritten(key, content.tags);
  const result = write ? "Saved." : "There were no changes to save.";
  return load(editing).then(
    () => result,
    (error) => `${result} Reloading failed: ${error.message}`,
  );
}

/** @param {Editing} editing @returns {Promise<string>} */
async function remove(editing) {
  const key = editing.key ?? "";
  dialog("confirm").close();
  await deleteEntry(key).catch((error) => failWrite(error, editing));
  if (editing === current) dialog("entry").close();
  onWritten(key, null);
  return "";
}

/** @param {Editing} editing @returns {void} */
function open(editing) {
  current = editing;
  fillForm(editing.key, editing.entry);
  lockForm(false);
  render("entry-status");
  dialog("entry").showModal();
}

/** @param {string} key @returns {Promise<void>} */
export function openEntry(key) {
  open({ key });
  return run("Loading…", load);
}

/** @param {typeof onWritten} listener @returns {void} */
export function setUpEditor(listener) {
  onWritten = listener;
  byId("new-entry").addEventListener("click", () => open({ entry: null }));
  onSubmit("entry-form", () => run("Saving…", (editing) => save(editing, false)));
  byId("entry-overwrite").addEventListener("click", () => {
    if (field("entry-ttl").reportValidity()) run("Saving…", (editing) => save(editing, true));
  });
  byId("entry-reload").addEventListener("click", () => run("Loading…", load));
  byId("confirm-delete").addEventListener("click", () => run("Deleting…", remove));
  byId("entry-delete").addEventListener("click", () => {
    render("confirm-key", visibleKey(current.key ?? ""));
    if (!current.isBusy) dialog("confirm").showModal();
  });
  byId("entry-form").addEventListener("input", ({ target }) => {
    current.isEdited ||= target !== byId("entry-base64");
    current.isTtlEdited ||= target === byId("entry-ttl");
  });
  byId("entry-base64").addEventListener("click", (event) => {
    try {
      convertValue();
    } catch (error) {
      event.preventDefault();
      render("entry-status", errorText(error));
    }
  });
  // Browsers let a page prevent the dialog's `cancel` event only once in a row.
  document.addEventListener("keydown", (event) => {
    if (event.key !== "Escape" || !current.isEdited || !dialog("entry").open || dialog("confirm").open) return;
    event.preventDefault();
    render("entry-status", "Your changes are not saved. Close discards them.");
  });
}
