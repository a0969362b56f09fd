// Draws line charts of the ring's history.

/** @import { Format } from "./format.js" */
/** @import { Overview, Sample } from "./types.js" */
import { h, render } from "./dom.js";
import { bytes, counted, latency, number, percent } from "./format.js";

const WINDOW_MAX_MINUTES = 5;
/** Samples that are further apart are not connected. */
const GAP_SECONDS = 8;

/**
 * @typedef {{title: string, format: Format, series: Record<string, string>, top?: number}} Chart `series` labels fields.
 */

/** @param {Overview} overview @returns {Chart[]} */
function chartsFor({ service, nodes }) {
  const contents = service === "state" ? "state" : "entries";
  /** @type {(Chart | false)[]} */
  const charts = [
    {
      title: "Requests per second",
      format: number,
      series: { requests_per_second: "", failures_per_second: "failed" },
    },
    { title: "Latency", format: latency, series: { mean_latency_seconds: "mean", p99_latency_seconds: "p99" } },
    service === "cache" && { title: "Hit ratio", format: percent, series: { hit_ratio: "" }, top: 1 },
    nodes.some(({ load }) => load?.consumer) && { title: "Consumer lag", format: number, series: { lag: "messages" } },
    {
      title: "Memory",
      format: bytes,
      series: { resident_bytes: "", ...(service !== "sidecar" && { entry_bytes: `in ${contents}` }) },
    },
  ];
  return charts.filter((chart) => chart !== false);
}

/** @param {Sample[]} samples Oldest first. @param {string} name @param {number} top @returns {Element} */
function line(samples, name, top) {
  const steps = samples.map((sample, index) => {
    const [value, previous] = [sample[name], samples[index - 1]];
    if (value == null) return "";
    const point = `${(-sample.seconds_ago).toFixed(1)} ${(100 - (100 * value) / top).toFixed(1)}`;
    const isConnected = previous?.[name] != null && previous.seconds_ago - sample.seconds_ago <= GAP_SECONDS;
    // The empty segment draws a dot for a lone sample.
    return isConnected ? `L${point}` : `M${point}h0`;
  });
  return h("path", { d: steps.join("") });
}

/** @param {Chart} chart @param {Sample[]} samples @param {number} minutes @returns {Element} */
function draw({ title, format, series, top }, samples, minutes) {
  const names = Object.keys(series);
  const values = samples.flatMap((sample) => names.flatMap((name) => sample[name] ?? []));
  const peak = Math.max(0, ...values);
  const latest = samples.filter((sample) => sample.seconds_ago <= GAP_SECONDS).at(-1);
  const [first, second] = names;
  const range = values.length > 0 ? `from ${format(Math.min(...values))} to ${format(peak)}` : "no data";
  const canvas = { viewBox: `${-60 * minutes} 0 ${60 * minutes} 100`, preserveAspectRatio: "none" };
  return h(
    "div",
    { class: "chart" },
    h("h3", {}, title),
    h(
      "p",
      {},
      h("strong", {}, format(latest?.[first])),
      ` ${series[first]} `,
      second && h("span", { class: "second" }, `${format(latest?.[second])} ${series[second]}`),
    ),
    h("div", { class: "axis" }, values.length > 0 ? format(top ?? (peak || 1)) : "no data"),
    h(
      "svg",
      { ...canvas, role: "img", "aria-label": `${title} in the last ${counted(minutes, "minute")}: ${range}` },
      ...names.map((name) => line(samples, name, top ?? (peak || 1))),
    ),
    h("div", { class: "axis" }, h("span", {}, `${minutes} min ago`), h("span", {}, "now")),
  );
}

/** @param {Overview} overview @param {Sample[]} history @returns {void} */
export function renderCharts(overview, history) {
  const samples = history.filter((sample) => sample.seconds_ago <= 60 * WINDOW_MAX_MINUTES);
  const minutes = Math.ceil((samples[0]?.seconds_ago || 1) / 60);
  const serving = overview.nodes.filter(({ state }) => state === "active" || state === "draining");
  const silent = serving.filter((member) => !member.activity).length;
  render(
    "chart-scope",
    silent > 0 ? `without ${counted(silent, "node")} that reported no figures` : "of all nodes together",
  );
  render("charts", ...chartsFor(overview).map((chart) => draw(chart, samples, minutes)));
}
