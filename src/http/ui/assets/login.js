// Asks for the token when the node rejects a request. The browser itself asks for a user and password.

/** @import { Overview } from "./types.js" */
import { authentication } from "./api.js";
import { byId, dialog, field, onSubmit, render } from "./dom.js";

/** Several nodes may share an origin behind a proxy. */
const STORAGE_KEY = `nats-ring token ${location.pathname}`;

/** @returns {Storage | undefined} Nothing if the browser blocks storage. The token then lasts until a reload. */
function storage() {
  try {
    return sessionStorage;
  } catch {
    return undefined;
  }
}

/** @param {string} token @returns {void} */
function setToken(token) {
  authentication.token = token;
  storage()?.setItem(STORAGE_KEY, token);
  byId("log-out").hidden = !token;
}

/** The prefix that was last put into the search fields. */
let suggestedPrefix = "";

/** @param {Overview} overview @returns {void} */
export function renderRights({ token }) {
  const keys = token?.prefixes ? `keys that start with ${token.prefixes.join(" or ")}` : "all keys";
  render("rights", token && `Token ${token.name}: ${token.role} access to ${keys}`);

  // The style sheet hides the controls that the role may not use.
  document.body.dataset.role = token?.role ?? "admin";

  const prefix = token?.prefixes?.[0] ?? "";
  if (prefix === suggestedPrefix) return;
  suggestedPrefix = prefix;
  field("search-text").value = field("state-prefix").value = prefix;
  render("search-status", prefix ? `This token can list only ${keys}.` : "An empty prefix lists all keys.");
}

/** The token and rights with which the page's data was loaded. */
let shownLogin = "";
/** Whether the node has accepted the present token. */
let isAccepted = false;
let wasEditing = false;

/** @returns {boolean} */
export const isLoggedIn = () => isAccepted;

/**
 * Reloads the page if it has data that was loaded with another login.
 * @param {string} token The token that the node has accepted.
 * @param {Overview} overview Its response.
 * @returns {boolean} Whether the page may show that.
 */
export function acceptLogin(token, overview) {
  if (token !== authentication.token || isLoginNeeded()) return false;

  const login = JSON.stringify([token, overview.token]);
  shownLogin ||= login;
  isAccepted = login === shownLogin;

  if (!isAccepted) {
    closeDialogs();
    location.reload();
    return false;
  }

  if (wasEditing) dialog("entry").showModal();
  wasEditing = false;
  return true;
}

/** @returns {void} */
function closeDialogs() {
  for (const open of document.querySelectorAll("dialog")) open.close();
}

/** @returns {boolean} */
export const isLoginNeeded = () => !byId("login").hidden;

/** @param {() => void} onChange Called when the form appears or is submitted. @returns {void} */
export function setUpLogin(onChange) {
  setToken(storage()?.getItem(STORAGE_KEY) ?? "");
  authentication.onChallenge = (challenge) => {
    const wantsToken = /^bearer/i.test(challenge);
    const tokenHelp = "Enter the node's --http-token, or one of its --http-tokens.";
    render("login-help", wantsToken ? tokenHelp : "This node needs a user name and password.");
    render("login-error", authentication.token && "The node rejected the token.");
    setToken("");
    wasEditing ||= dialog("entry").open;
    isAccepted = false;
    closeDialogs();
    byId("token-field").hidden = !wantsToken;
    byId("login").hidden = false;
    field("token").focus();
    onChange();
  };
  onSubmit("login", () => {
    if (byId("token-field").hidden) return location.reload();
    const token = field("token").value.trim();
    if (!/^[ -~]+$/.test(token)) return render("login-error", "Enter a token of printable ASCII characters.");
    setToken(token);
    field("token").value = "";
    byId("login").hidden = true;
    onChange();
  });
  byId("log-out").addEventListener("click", () => {
    setToken("");
    location.reload();
  });
}
