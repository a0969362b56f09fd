// The dialog that loads, saves and deletes one entry.

/** @import { Content, Entry } from "./entries.js" */
import { hasCode } from "./api.js";
import { byId, dialog, errorText, field, onSubmit, render } from "./dom.js";
import { changeTtl, currentTtl, currentVersion, deleteEntry, readEntry, writeEntry } from "./entries.js";
import { convertValue, fillForm, lockForm, typedContent, typedTtl } from "./entry-form.js";
import { visibleKey } from "./format.js";

/**
 * One opening of the dialog. A response that belongs to an earlier one must not change the fields.
 * @typedef {{key?: string, entry?: Entry | null, isBusy?: boolean, isEdited?: boolean}} Editing
 */

const CONFLICT =
  "Not saved: the entry has changed, expired or been deleted since it was loaded. Copy your changes, and reload it.";

/**
 * For each key, the version to which a write with an unknown outcome may still be applied.
 * @type {Map<string | undefined, string | undefined>}
 */
const versionsInDoubt = new Map();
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
  // A closed dialog could not show that a write has failed.
  field("entry-close").disabled = action !== load;
  render("entry-status", progress);
  const result = await action(editing).catch(errorText);
  editing.isBusy = false;
  if (editing !== current) return;
  field("entry-close").disabled = false;
  lockForm(false);
  render("entry-status", result);
}

/** @param {Editing} editing @returns {Promise<string>} */
async function load(editing) {
  editing.entry = await readEntry(editing.key ?? "");
  editing.isEdited = false;
  if (editing === current) fillForm(editing.key, editing.entry);
  return editing.entry ? "" : "This key does not exist. Saving creates it.";
}

/** @param {Error} error @param {Editing} editing @param {string} conflict @returns {never} */
function failWrite(error, { key, entry }, conflict) {
  if (hasCode(error, "no_response") || hasCode(error, "unknown")) {
    versionsInDoubt.set(key, entry?.version);
    throw new Error(`Outcome unknown: ${error.message}. The change may still take effect.`);
  }
  throw hasCode(error, "precondition_failed") || hasCode(error, "not_found") ? new Error(conflict) : error;
}

/** @param {Entry} entry @param {Content} content @returns {boolean} */
const hasContent = (entry, { value, contentType, tags }) =>
  entry.contentType === contentType &&
  entry.tags?.join("\n") === tags.join("\n") &&
  entry.value.length === value.length &&
  entry.value.every((byte, index) => byte === value[index]);

/**
 * Replaces only the version that the user has seen.
 * @param {Editing} editing
 * @returns {Promise<string>}
 */
async function save(editing) {
  const { key = field("entry-key").value, entry } = editing;
  const [content, ttl] = [typedContent(), typedTtl()];
  // Only a new version stops a write that is still under way. Setting a TTL makes one, but removing it may not.
  const needsNewVersion = versionsInDoubt.get(key) === entry?.version && typeof ttl !== "number";
  const writesValue = !entry || !hasContent(entry, content) || needsNewVersion;
  let write;
  if (writesValue) write = writeEntry(key, content, ttl ?? (entry ? await currentTtl(key) : "default"), entry?.version);
  else if (ttl) write = changeTtl(key, ttl, entry.version);
  else if ((await currentVersion(key)) !== entry.version) throw new Error(CONFLICT);
  await write?.catch((error) => failWrite(error, editing, entry ? CONFLICT : "Not saved: this key already exists."));
  editing.key = key;
  onWritten(key, content.tags);
  const result = write ? "Saved." : "There were no changes to save.";
  return load(editing).then(
    () => (editing.entry ? result : `${result} The entry has since expired or been deleted.`),
    (error) => `${result} Reloading failed: ${error.message}`,
  );
}

/** @param {Editing} editing @returns {Promise<string>} */
async function remove(editing) {
  const key = editing.key ?? "";
  dialog("confirm").close();
  await deleteEntry(key, editing.entry?.version ?? "").catch((error) =>
    failWrite(error, editing, "Not deleted: the entry has changed or is already gone. Reload it."),
  );
  if (editing === current) dialog("entry").close();
  onWritten(key, null);
  return "";
}

/** @param {Editing} editing @returns {void} */
function open(editing) {
  current = editing;
  field("entry-close").disabled = false;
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
  onSubmit("entry-form", () => run("Saving…", save));
  byId("entry-reload").addEventListener("click", () => run("Loading…", load));
  byId("confirm-delete").addEventListener("click", () => run("Deleting…", remove));
  byId("entry-delete").addEventListener("click", () => {
    render("confirm-key", visibleKey(current.key ?? ""));
    if (!current.isBusy) dialog("confirm").showModal();
  });
  byId("entry-form").addEventListener("input", ({ target }) => {
    current.isEdited ||= target !== byId("entry-base64");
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
    if (event.key !== "Escape" || !dialog("entry").open || dialog("confirm").open) return;
    if (field("entry-close").disabled) return event.preventDefault();
    if (!current.isEdited) return;
    event.preventDefault();
    render("entry-status", "Your changes are not saved. Close discards them.");
  });
}
