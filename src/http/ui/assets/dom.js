// Builds and updates elements. Strings always become text nodes; the page never parses HTML.

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {Record<string, string | number>} Attributes */

const SVG_TAGS = new Set(["svg", "circle", "path", "text"]);

/** @param {string} tag @param {Attributes} attributes @param {...Child} children @returns {Element} */
export function h(tag, attributes = {}, ...children) {
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  for (const child of children) if (child) element.append(child);
  return element;
}

/** @param {string} id @returns {HTMLElement} */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`no element #${id}`);
  return element;
}

/** @param {string} id @returns {HTMLInputElement} */
export const field = (id) => /** @type {HTMLInputElement} */ (byId(id));

/** @param {string} id @returns {HTMLDialogElement} */
export const dialog = (id) => /** @type {HTMLDialogElement} */ (byId(id));

/**
 * Sets an element's children. Changes only the differences, so that focus, selected text and scroll positions survive,
 * and screen readers do not repeat a live region.
 * @param {string} id
 * @param {...Child} children
 * @returns {void}
 */
export function render(id, ...children) {
  const [parent, focused] = [byId(id), document.activeElement];
  const action = focused instanceof HTMLButtonElement && parent.contains(focused) && JSON.stringify(focused.dataset);
  patchChildren(parent, h("div", {}, ...children));
  if (!action) return;
  // Rows may have moved, and the focus must stay with the same key or node.
  const successor = [...parent.querySelectorAll("button")].find((button) => JSON.stringify(button.dataset) === action);
  if (successor !== focused) focused.blur();
  successor?.focus({ preventScroll: true });
}

/** @param {Element} parent @param {Element} wanted @returns {void} */
function patchChildren(parent, wanted) {
  const [before, after] = [[...parent.childNodes], [...wanted.childNodes]];
  for (const surplus of before.slice(after.length)) surplus.remove();
  after.forEach((next, index) => {
    if (index >= before.length) parent.append(next);
    else if (!before[index].isEqualNode(next)) patch(before[index], next);
  });
}

/** @param {ChildNode} node @param {ChildNode} wanted @returns {void} */
function patch(node, wanted) {
  if (!(node instanceof Element && wanted instanceof Element) || node.tagName !== wanted.tagName) {
    return node.replaceWith(wanted);
  }
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of wanted.attributes)
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  patchChildren(node, wanted);
}

/**
 * Handles clicks on all elements with this attribute. `render` reuses elements, so they cannot have their own handlers.
 * @param {string} attribute
 * @param {(value: string, element: Element) => unknown} handle
 * @returns {void}
 */
export function onClick(attribute, handle) {
  document.addEventListener("click", ({ target }) => {
    const element = target instanceof Element && target.closest(`[${attribute}]`);
    if (element) handle(element.getAttribute(attribute) ?? "", element);
  });
}

/** @param {string} id @param {() => unknown} handle @returns {void} */
export function onSubmit(id, handle) {
  byId(id).addEventListener("submit", (event) => {
    event.preventDefault();
    handle();
  });
}

/** @param {string[]} headings @param {Child[][]} rows @returns {Element} */
export function table(headings, rows) {
  const head = h("tr", {}, ...headings.map((heading) => h("th", { scope: "col" }, heading)));
  const body = rows.map((cells) =>
    h("tr", {}, ...cells.map((cell, column) => h("td", { "data-label": headings[column] }, cell))),
  );
  return h("table", {}, h("thead", {}, head), h("tbody", {}, ...body));
}

/**
 * Lists the terms that have a description.
 * @param {Record<string, Child>} terms
 * @returns {Element}
 */
export function facts(terms) {
  const described = Object.entries(terms).filter(([, value]) => value);
  return h("dl", {}, ...described.flatMap(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]));
}

/** @param {string} text @returns {Element} */
export const note = (text) => h("p", { class: "muted" }, text);

/** @param {unknown} error @returns {Element} */
export const errorText = (error) =>
  h("span", { class: "error" }, error instanceof Error ? error.message : String(error));
