// Shows one conversation. All that it knows comes from a watch, so a reload or a second window shows the same.

/** @typedef {{role: string, content: string, tool_calls?: {function: {name: string, arguments: string}}[]}} Message */
/** @typedef {{question: string, tool_messages: Message[], answer: string | null, note: string | null}} Exchange */
/**
 * @typedef {{snapshot: boolean, finished: Exchange[], pages: number, current: Exchange | null, partial_answer: string,
 *   cursor: string | null}} View
 */

const RETRY_MS = 1000;
const ATTEMPTS = 20;

/** @param {string} id @returns {HTMLInputElement} */
const byId = (id) => /** @type {HTMLInputElement} */ (document.getElementById(id));
const randomId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

const key = new URLSearchParams(location.search).get("chat") || randomId();
history.replaceState(null, "", `?${new URLSearchParams({ chat: key })}`);

/** The last reply. @type {View} */
let view = { snapshot: true, finished: [], pages: 0, current: null, partial_answer: "", cursor: null };
/** The number of the oldest page that is shown. */
let firstPage = 1;

/**
 * Retries with one Idempotency-Key, so that a question is asked once even if a node dies during the call.
 * @param {string} operation @param {string} target @param {unknown} body @returns {Promise<View | null | undefined>}
 */
async function call(operation, target, body) {
  const url = `v1/call/${operation}?${new URLSearchParams({ key: target })}`;
  const request = { method: "POST", headers: { "Idempotency-Key": randomId() }, body: JSON.stringify(body) };
  let problem = "The assistant does not respond.";

  for (let attempt = 1; attempt <= ATTEMPTS; attempt++) {
    const response = await fetch(url, { ...request, signal: AbortSignal.timeout(10_000) }).catch(() => undefined);
    const json = await response?.json().catch(() => undefined);

    if (response?.ok && json !== undefined) {
      byId("notice").textContent = "";
      return json;
    }

    if (response && !response.ok && response.status < 500 && response.status !== 429) {
      problem = typeof json?.detail === "string" ? json.detail : "The request was rejected.";
      break;
    }

    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }

  byId("notice").textContent = problem;
}

/** A model's words are never parsed as HTML. @param {string} className @param {string} text @returns {Element} */
const paragraph = (className, text) => Object.assign(document.createElement("p"), { className, textContent: text });

/** @param {Exchange} exchange @returns {Element} */
function render({ question, tool_messages, answer, note }) {
  const article = document.createElement("article");
  article.append(paragraph("question", question));

  for (const { tool_calls, content } of tool_messages) {
    const calls = tool_calls?.map((call) => `${call.function.name} ${call.function.arguments}`);
    article.append(paragraph("tool", calls?.join("\n") ?? `→ ${content}`));
  }

  article.append(answer === null ? paragraph("partial", view.partial_answer) : paragraph("answer", answer));
  if (note) article.append(paragraph("note", note));

  return article;
}

/** @param {View} next @returns {void} */
function show(next) {
  const isAtEnd = innerHeight + scrollY >= document.body.scrollHeight - 40;
  const isAnswering = next.current !== null;

  if (next.snapshot) {
    byId("finished").replaceChildren();
    firstPage = next.pages + 1;
  }

  view = next;
  byId("finished").append(...view.finished.map(render));
  byId("current").replaceChildren(...(view.current ? [render(view.current)] : []));
  byId("earlier").hidden = firstPage === 1;
  byId("send").hidden = isAnswering;
  byId("stop").hidden = !isAnswering;
  byId("connection").textContent = "";

  if (isAtEnd) scrollTo(0, document.body.scrollHeight);
}

/** @returns {EventSource} */
function watch() {
  const events = new EventSource(`v1/watch/view?${new URLSearchParams({ key, cursor: JSON.stringify(view.cursor) })}`);
  events.onmessage = (event) => show(JSON.parse(event.data));

  for (const name of ["error", "failed"]) {
    events.addEventListener(name, () => (byId("connection").textContent = "Reconnecting…"));
  }

  return events;
}

let events = watch();

// A browser has six HTTP/1.1 connections for all tabs. It reconnects by itself, except after an error status.
setInterval(() => {
  if (document.hidden) events.close();
  else if (events.readyState === EventSource.CLOSED) events = watch();
}, RETRY_MS);

byId("ask").addEventListener("submit", async (event) => {
  event.preventDefault();

  const text = byId("question").value;
  byId("question").value = "";

  const isAsked = (await call("ask", key, { text })) !== undefined;
  if (!isAsked) byId("question").value ||= text;
});

byId("stop").addEventListener("click", () => call("stop", key, view.partial_answer));

byId("earlier").addEventListener("click", async () => {
  const number = firstPage - 1;
  const page = await call("view", `${key}/${number}`, null);

  // The page may still be on its way to its key, or another click may have loaded it.
  if (!page?.finished.length || firstPage !== number + 1) return;

  firstPage = number;
  byId("finished").prepend(...page.finished.map(render));
  byId("earlier").hidden = firstPage === 1;
});
