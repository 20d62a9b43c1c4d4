// The chart of the last 24 hours.

import { h } from "./dom.js";
import { none, number, time } from "./format.js";
import { empty, toneOf } from "./widgets.js";

const SERIES = ["delivered", "deferred", "bounced", "refused"].map(name => [name, toneOf(name)]);

const swatch = (text, colour) => h("span.swatch", { class: colour }, text);

export const dayLegend = () => SERIES.map(([name, colour]) => swatch(name, colour));

export const hasMail = report => report.periods.some(({ volumes }) => SERIES.some(([name]) => volumes[name] > 0));

/** Draw one stacked bar for each period of the last 24 hours. `isBusy` says that mail has come since the report. */
export function dayChart(report, isBusy) {
  const idle = none("No mail was handled in the last 24 hours", report.missing);
  if (!hasMail(report)) return empty(isBusy ? "The first mail is being counted." : idle);
  const periods = report.periods.map(period => ({ at: period.start_unix_s, ...period.volumes }));
  const sum = (period, series) => series.reduce((total, [name]) => total + period[name], 0);
  const most = Math.max(0, ...periods.map(period => sum(period, SERIES)));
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
