// Defines the element <graph-wires>, which draws the lines of the routing graph behind the other children of its parent.
//
// The browser lays out the boxes and labels, so they cannot overlap, and the lines follow them. The property `plot`
// has an entry for each line:
//   from, label, to   the `data-end` of its node, of its label, and of the box at which it ends
//   toRelay           true if it ends at a node
//   classes, width    its look, and its width in pixels
//   select()          is called after a click on it
//
// If the nodes stand in one column, the lines between them run along its left side. If they stand in several, the lines
// keep to the gaps between the columns, and pass a column only below all boxes.

import { h, render } from "./dom.js";

const ARROW = 8; // the length of an arrowhead in pixels
const INLET = 14; // how far below the top of a node the lines from other nodes arrive
const CORNER = 12;
const FLOOR = 24; // the height for the lanes below the columns
const LANE_MAX = 16; // the most pixels between two lanes

customElements.define("graph-wires", class extends HTMLElement {
  #wires = [];
  #sizes = new ResizeObserver(() => this.#draw());

  set plot(wires) {
    this.#wires = wires;
    queueMicrotask(() => this.#draw()); // by then, the boxes have been updated too
  }

  connectedCallback() {
    this.#sizes.observe(this);
  }

  disconnectedCallback() {
    this.#sizes.disconnect();
  }

  #draw() {
    if (!this.isConnected) return;
    const origin = this.getBoundingClientRect();
    const boxes = new Map([...this.parentNode.querySelectorAll("[data-end]")].map(element => {
      const { x, y, width, height } = element.getBoundingClientRect();
      return [element.dataset.end, new DOMRect(x - origin.x, y - origin.y, width, height)];
    }));
    const placed = this.#wires.filter(wire => boxes.has(wire.label) && boxes.has(wire.to)).map(
      wire => ({ ...wire, start: boxes.get(wire.from), via: boxes.get(wire.label), end: boxes.get(wire.to) }));
    const lines = trace(placed, [...boxes.values()]);
    render(this, h("svg", lines.sort((a, b) => a.width - b.width).map(drawLine)));
  }
});

const middle = box => box.top + box.height / 2;

/** Choose the way of each line by what stands between its ends. */
function trace(wires, boxes) {
  const isClear = (left, right) => boxes.every(box => box.right <= left + 1 || box.left >= right - 1);
  const { across = [], back = [], beside = [], around = [] } = Object.groupBy(wires, ({ start, via, end, toRelay }) => {
    if (toRelay && Math.abs(end.left - start.left) < 1) return "beside";
    if (end.left >= via.right) return isClear(via.right, end.left) ? "across" : "around";
    return isClear(end.right, via.left) ? "back" : "around";
  });
  const sides = Map.groupBy(beside, wire => Math.round(wire.start.left));
  return [
    ...traceAcross(across), ...back.map(traceBack), ...traceAround(around, boxes),
    ...[...sides.values()].flatMap(side => traceBeside(side, boxes)),
  ];
}

/** Return the width of the free space to the left of `x`. */
const gapBefore = (x, boxes) => x - Math.max(0, ...boxes.map(box => box.right).filter(right => right <= x + 1));

/** The lines to a box of the next column arrive side by side, in the order of their nodes. */
function traceAcross(wires) {
  return [...Map.groupBy(wires, wire => wire.to).values()].flatMap(group =>
    group.sort((a, b) => a.via.top - b.via.top).map((wire, index) => {
      const { start, via, end } = wire;
      const spacing = Math.min(2 * LANE_MAX, (end.height - CORNER) / group.length);
      const tip = { x: end.left, y: middle(end) + spacing * (index - (group.length - 1) / 2) };
      const bend = (via.right + tip.x) / 2;
      const curve = `C${bend},${middle(via)} ${bend - ARROW},${tip.y} ${tip.x - ARROW},${tip.y}`;
      return { ...wire, tip, d: `M${Math.min(start.right, via.right)},${middle(via)} H${via.right} ${curve}` };
    }));
}

/** A line to the previous column ends at the right side of its node. */
function traceBack(wire) {
  const { via, end } = wire;
  const tip = { x: end.right, y: middle(end), isLeftward: true };
  const bend = (via.left + tip.x) / 2;
  return { ...wire, tip, d: `M${via.left},${middle(via)} C${bend},${middle(via)} ${bend + ARROW},${tip.y} ${tip.x + ARROW},${tip.y}` };
}

/** The lines that pass a column run below it. Those to one box share a lane. */
function traceAround(wires, boxes) {
  const groups = [...Map.groupBy(wires, wire => wire.to).values()].sort((a, b) => b[0].end.top - a[0].end.top);
  const floor = Math.max(...boxes.map(box => box.bottom)) + ARROW;
  const step = Math.min(ARROW, FLOOR / groups.length);
  return groups.flatMap((group, lane) => group.map(wire => {
    const { via, end } = wire;
    const tip = { x: end.left, y: end.bottom - ARROW };
    const [down, below, up] = [via.right + CORNER + step * lane / 2, floor + step * lane, tip.x - CORNER - ARROW - step * lane / 2];
    const corners = [[via.right, middle(via)], [down, middle(via)], [down, below], [up, below], [up, tip.y], [tip.x - ARROW, tip.y]];
    return { ...wire, tip, d: round(corners) };
  }));
}

/** Return the path through some corners, which are rounded. Its pieces are horizontal or vertical. */
function round(corners) {
  const towards = ([x, y], [otherX, otherY]) => {
    const cut = difference => Math.sign(difference) * Math.min(CORNER, Math.abs(difference) / 2);
    return [x + cut(otherX - x), y + cut(otherY - y)];
  };
  const bends = corners.slice(1, -1).map(
    (corner, index) => `L${towards(corner, corners[index])} Q${corner} ${towards(corner, corners[index + 2])}`);
  return `M${corners[0]} ${bends.join(" ")} L${corners.at(-1)}`;
}

/** The lines to one node of the same column share a vertical lane. Short lanes lie inside, so that fewer lines cross. */
function traceBeside(wires, boxes) {
  const reach = group => Math.max(...group.map(({ via, end }) => Math.abs(via.top - end.top)));
  const groups = [...Map.groupBy(wires, wire => wire.to).values()].sort((a, b) => reach(a) - reach(b));
  const edge = Math.min(...wires.map(({ via, end }) => Math.min(via.left, end.left)));
  const inner = edge - CORNER - ARROW;
  const spacing = Math.min(LANE_MAX, (gapBefore(edge, boxes) - CORNER - ARROW - 2) / groups.length);
  return groups.flatMap((group, lane) => group.map(wire => {
    const { start, via, end } = wire;
    const x = inner - spacing * lane;
    const y = middle(via);
    const tip = { x: end.left, y: end.top + INLET };
    return { ...wire, tip, d: round([[Math.max(start.left, via.left), y], [x, y], [x, tip.y], [tip.x - ARROW, tip.y]]) };
  }));
}

function drawLine({ label, classes, width, select, d, tip }) {
  const wing = 2.5 + width / 2;
  return h("g", { key: label, class: classes, onclick: select },
    h("path.reach", { d }),
    h("path.line", { d, "stroke-width": width }),
    h("path.tip", { d: `M${tip.x},${tip.y} l${tip.isLeftward ? ARROW : -ARROW},${-wing} v${2 * wing} z` }));
}
