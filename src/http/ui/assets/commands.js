// Shows the CLI commands for a node or a partition. The page itself never changes the ring.

/** @import { Overview } from "./types.js" */
import { dialog, h, onClick, render } from "./dom.js";

/** @param {string} word @returns {string} */
const quoted = (word) => (/^[\w-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/** @param {string} ring @param {string[]} command The name and its operands. @returns {string} */
function commandLine(ring, [name, ...operands]) {
  const words = operands.map(quoted).join(" ");
  return [ring, ...operands].some((word) => word.startsWith("-"))
    ? `nats-ring ${name} --platform=${quoted(ring)} -- ${words}`
    : `nats-ring ${name} ${words} --platform ${quoted(ring)}`;
}

/** @param {Element} button @returns {Promise<void>} */
async function copy(button) {
  const code = button.previousElementSibling ?? button;
  getSelection()?.selectAllChildren(code);
  // Pages served over plain HTTP have no `clipboard`.
  const written = navigator.clipboard?.writeText(code.textContent ?? "").then(
    () => true,
    () => false,
  );
  const isCopied = (await written) || document.execCommand("copy");
  render("copy-status", isCopied ? "Copied." : "The browser does not let this page copy. Copy the selected text.");
}

/** @param {() => Overview | undefined} latest @returns {void} */
export function setUpCommands(latest) {
  /** @param {string} subject @param {Record<string, string[]>} commands By purpose. @returns {void} */
  const show = (subject, commands) => {
    render("commands-title", `Commands for ${subject}`);
    render(
      "command-list",
      ...Object.entries(commands).flatMap(([purpose, command]) => [
        h("p", {}, purpose),
        h(
          "div",
          { class: "row" },
          h("code", { class: "wide" }, commandLine(latest()?.ring ?? "", command)),
          h("button", { "data-copy": "", "aria-label": `Copy ${command[0]}` }, "Copy"),
        ),
      ]),
    );
    render("copy-status");
    dialog("commands").showModal();
  };
  onClick("data-node-commands", (node) => {
    const member = latest()?.nodes.find((member) => member.node === node);
    if (member?.state === "unreachable")
      return show(node, { "Declare that the node will not return": ["forget", node] });
    show(node, {
      "Check whether the node can be stopped safely": ["safe-to-stop", node],
      "Hand off its partitions and stop it": ["drain", node],
      ...(member?.cordoned
        ? { "Resume assigning partitions to it": ["uncordon", node] }
        : { "Stop assigning new partitions to it": ["cordon", node] }),
    });
  });
  onClick("data-partition-commands", (id) =>
    show(`partition ${id}`, {
      "Move it to a node and pin it there; replace NODE": ["move", id, "NODE"],
      "Let the planner place it again": ["unpin", id],
    }),
  );
  onClick("data-copy", (_, button) => copy(button));
}
