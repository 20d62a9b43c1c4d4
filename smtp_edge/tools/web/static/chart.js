// Defines the element <bar-chart>, which draws bars over time with uPlot, and reads out the period under the pointer.
//
// Its property `plot` has:
//   source         the data from which it was made; the chart is drawn again when that is another object
//   starts, step   the starts of the periods, and their length, in seconds
//   series         [CSS variable of the colour, values] for each kind of bar; later ones are drawn in front
//   shades         { since, until, colour } for each period that gets a background, such as an outage
//   top, label     the highest value of the scale, and a function that formats a value for the scale
//   height         in pixels
//   describe(n)    optional: the text for the period n, which is shown while the pointer is over it in any chart
//   open(n)        is called after a click on the period n
// The kinds of bars, and whether there is a `describe`, must stay the same in one element.

import { h, render } from "./dom.js";
import { period } from "./format.js";

const HOUR = 3600, DAY = 86400;
const TIME_STEPS = [300, 600, 900, 1800, HOUR, 2 * HOUR, 3 * HOUR, 6 * HOUR, 12 * HOUR, DAY, 2 * DAY];
const COUNT_STEPS = [...Array(12).keys()].flatMap(power => [1, 2, 5].map(digit => digit * 10 ** power));
const SHADE_PIXELS_MIN = 4; // an outage of seconds must be visible in the chart of a week
const NO_DRAG = { x: false, y: false, click: () => null }; // by default, uPlot drops a click if the mouse has moved
const DARK = matchMedia("(prefers-color-scheme: dark)");

customElements.define("bar-chart", class extends HTMLElement {
  #plot = null;
  #chart = null;
  #readout = Object.assign(document.createElement("div"), { className: "readout" });
  #draw = () => this.#updateChart();
  #sizes = new ResizeObserver(this.#draw);

  set plot(plot) {
    const isNew = plot.source !== this.#plot?.source; // the view is drawn far more often than its data changes
    this.#plot = plot;
    if (isNew && this.#chart) this.#draw();
  }

  connectedCallback() {
    this.#sizes.observe(this); // this also draws for the first time
    DARK.addEventListener("change", this.#draw);
  }

  disconnectedCallback() {
    this.#sizes.disconnect();
    DARK.removeEventListener("change", this.#draw);
    this.#chart?.destroy();
    this.#chart = null;
  }

  /** Draw the plot at the present width. The chart keeps its elements, so that no click that has begun is lost. */
  #updateChart() {
    const { starts, step, series, height } = this.#plot;
    const size = { width: this.clientWidth, height };
    this.#chart ??= this.#createChart(size);
    this.#chart.setData([starts.map(start => start + step / 2), ...series.map(([, values]) => values)]);
    this.#chart.setSize(size);
  }

  /** Return a chart without data. Options that can change are functions, which uPlot calls whenever it draws. */
  #createChart(size) {
    const colour = name => getComputedStyle(this).getPropertyValue(name);
    const axis = { stroke: () => colour("--dim"), font: `12px ${colour("font-family")}`, ticks: { show: false } };
    const bars = { width: 0, paths: uPlot.paths.bars({ size: [0.85] }), points: { show: false } };
    const drawShades = () => {
      for (const shade of this.#plot.shades) drawShade(chart, shade, colour(shade.colour));
    };
    const chart = new uPlot({
      ...size, padding: [10, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, points: { show: false }, drag: NO_DRAG, sync: { key: "charts" } },
      scales: {
        x: { range: () => [this.#plot.starts[0], this.#plot.starts.at(-1) + this.#plot.step] },
        y: { range: () => [0, this.#plot.top] },
      },
      axes: [
        { ...axis, size: 26, space: 52, incrs: TIME_STEPS, grid: { show: false }, values: labelTimes },
        { ...axis, size: 52, space: 18, incrs: COUNT_STEPS, grid: { stroke: () => colour("--line"), width: 1 },
          values: (_, values) => values.map(this.#plot.label) },
      ],
      series: [{}, ...this.#plot.series.map(([name]) => ({ ...bars, fill: () => colour(name) }))],
      hooks: { setCursor: [() => this.#readOut(chart.cursor.idx)], drawAxes: [drawShades] },
    }, null, this);
    chart.over.onclick = event =>
      this.#plot.open(chart.posToIdx(event.clientX - chart.over.getBoundingClientRect().left));
    if (this.#plot.describe) this.append(this.#readout);
    return chart;
  }

  #readOut(index) {
    const { starts, step, describe } = this.#plot;
    render(this.#readout, describe && Number.isInteger(index) &&
      [h("b", period(starts[index], step)), " ", describe(index)]);
  }
});

function drawShade(chart, { since, until }, colour) {
  const { ctx, bbox } = chart;
  const left = Math.max(bbox.left, chart.valToPos(since, "x", true));
  const width = Math.max(SHADE_PIXELS_MIN * devicePixelRatio, chart.valToPos(until, "x", true) - left);
  ctx.save();
  ctx.fillStyle = colour;
  ctx.fillRect(left, bbox.top - 3 * devicePixelRatio, width, 3 * devicePixelRatio); // bars may hide the rest
  ctx.globalAlpha = 0.2;
  ctx.fillRect(left, bbox.top, width, bbox.height);
  ctx.restore();
}

function labelTimes(_chart, times, _axis, _space, step) {
  const form = step >= DAY ? { weekday: "short", day: "numeric" } : { timeStyle: "short" };
  const withDay = times.at(-1) - times[0] > DAY && step < DAY && { weekday: "short", hour: "2-digit" };
  return times.map(at => new Date(1000 * at).toLocaleString("en-GB", withDay || form));
}
