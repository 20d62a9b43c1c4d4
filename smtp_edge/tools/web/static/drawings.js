// The two drawings of the console: the map of current mail flow, and the chart of the last 24 hours.

import { h } from "./dom.js";
import { number, time } from "./format.js";
import { empty } from "./widgets.js";

const COLOURS_MAX = 5; // further routes share the last colour
const WIDTH = 1000, BOX_WIDTH = 230, RELAYS_X = 60, EXITS_X = WIDTH - BOX_WIDTH - 1;
const ROOMY_BOXES_MAX = 8; // with more boxes in a column, each gets a single line

const SERIES = [["delivered", "c0"], ["deferred", "c1"], ["bounced", "c5"], ["refused", "c4"]];

const swatch = (text, colour) => h("span.swatch", { class: colour }, text);

export function flowLegend({ classes }) {
  if (classes.length < 2) return "messages a second";
  const label = (name, index) => (index === COLOURS_MAX - 1 && classes.length > COLOURS_MAX ? "other routes" : name);
  return classes.slice(0, COLOURS_MAX).map((name, index) => swatch(label(name, index), `c${index}`));
}

/** Draw the relays on the left, the exits on the right, and between them a band for each flow of mail. */
export function flowMap({ relays: known, exits, flows, classes }) {
  const relays = known.filter(relay => relay.listed);
  const rows = Math.max(relays.length, exits.length);
  const [boxHeight, gap] = rows > ROOMY_BOXES_MAX ? [24, 6] : [48, 12];
  const height = rows * (boxHeight + gap);
  const place = items => new Map(items.map((item, index) => [item.name, ((index + 0.5) * height) / items.length]));
  const [relayY, exitY] = [place(relays), place(exits)];
  const fastest = Math.max(1, ...flows.map(flow => flow.mps));

  const drawFlow = flow => {
    const from = relayY.get(flow.from);
    const to = (flow.to_relay ? relayY : exitY).get(flow.to);
    if (from === undefined || to === undefined) return null;
    const middle = (RELAYS_X + BOX_WIDTH + EXITS_X) / 2;
    const d = flow.to_relay ? `M${RELAYS_X},${from} C0,${from} 0,${to} ${RELAYS_X},${to}`
      : `M${RELAYS_X + BOX_WIDTH},${from} C${middle},${from} ${middle},${to} ${EXITS_X},${to}`;
    return h("path.flow", {
      key: `${flow.from} ${flow.to} ${flow.to_relay} ${flow.class}`,
      class: `c${Math.min(classes.indexOf(flow.class), COLOURS_MAX - 1)}`,
      d,
      "stroke-width": 1.5 + (0.4 * boxHeight * flow.mps) / fastest,
    }, h("title", `${flow.from} to ${flow.to}, route ${flow.class}: ${number(flow.mps)}/s`));
  };

  const drawBox = ({ name, status }, x, y, rate, note) => {
    const [isRoomy, isWell] = [rows <= ROOMY_BOXES_MAX, status.tone === "good"];
    const line = y + (isRoomy ? -4 : 4);
    return h("g", { key: name, class: !isWell && status.tone },
      h("title", `${name}: ${status.text}`),
      h("rect.box", { x, y: y - boxHeight / 2, width: BOX_WIDTH, height: boxHeight, rx: 7 }),
      h("text.name", { x: x + 12, y: line }, name.length > 21 ? `${name.slice(0, 20)}…` : name),
      h("text", { x: x + BOX_WIDTH - 12, y: line, "text-anchor": "end" }, `${number(rate)}/s`),
      isRoomy && h("text", { x: x + 12, y: y + 14 }, isWell ? note : status.text));
  };

  const label = "Relays on the left, exits on the right. The view Nodes has the same figures.";
  return h("svg.map", { viewBox: `0 0 ${WIDTH} ${height}`, role: "img", "aria-label": label },
    flows.map(drawFlow),
    relays.map(relay => drawBox(relay, RELAYS_X, relayY.get(relay.name), relay.clients_mps,
      `relay, ${number(relay.waiting)} waiting`)),
    exits.map(exit => drawBox(exit, EXITS_X, exitY.get(exit.name), exit.mps,
      exit.relays.length ? "smart host" : "direct delivery")));
}

export const dayLegend = () => SERIES.map(([name, colour]) => swatch(name, colour));

/** Draw one stacked bar for each period of the last 24 hours. */
export function dayChart(report) {
  const periods = report.periods.map(period => ({ at: period.start_unix_s, ...period.volumes }));
  const sum = (period, series) => series.reduce((total, [name]) => total + period[name], 0);
  const most = Math.max(0, ...periods.map(period => sum(period, SERIES)));
  if (!most) return empty("No mail was handled in the last 24 hours.");
  const unit = 2 * 10 ** Math.max(0, Math.floor(Math.log10(most / 5)));
  const top = unit * Math.ceil(most / unit);
  const hour = period => new Date(1000 * period.at).toLocaleTimeString("en-GB", { timeStyle: "short" });
  const drawBar = (period, x) => h("g", { key: period.at },
    h("title", `From ${time(period.at)}: ${SERIES.map(([name]) => `${number(period[name])} ${name}`).join(", ")}`),
    h("rect", { x, width: 1, height: top }),
    SERIES.map(([name, colour], index) => h("rect", {
      class: colour, x: x + 0.12, width: 0.76, y: top - sum(period, SERIES.slice(0, index + 1)), height: period[name],
    })));
  const label = `In the last 24 hours: ${SERIES.map(
    ([name]) => `${number(periods.reduce((total, period) => total + period[name], 0))} ${name}`).join(", ")}`;
  const hours = periods.filter((_, index) => index % 6 === 0).map(hour);
  return h("div.chart.padded",
    h("div.scale", [top, top / 2, 0].map(value => h("span", number(value)))),
    h("svg", { viewBox: `0 0 ${periods.length} ${top}`, preserveAspectRatio: "none", role: "img", "aria-label": label },
      [0, top / 2, top].map(y => h("line", { x2: periods.length, y1: y, y2: y })),
      periods.map(drawBar)),
    h("div.hours", [...hours, "now"].map(text => h("span", text))));
}
