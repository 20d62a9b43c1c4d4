// Defines the element <graph-wires>, which draws the lines of the routing graph behind the other children of its parent.
//
// The browser lays out the boxes and labels, so they cannot overlap, and the lines follow them. The property `plot`
// has an entry for each line:
//   from, label, to   the `data-end` of its node, of its label, and of the box at which it ends
//   toRelay           true if it ends at a node, in which case it runs along the left side
//   classes, width    its look, and its width in pixels
//   select()          is called after a click on it

import { h, render } from "./dom.js";

const ARROW = 8; // the length of an arrowhead in pixels
const INLET = 14; // how far below the top of a node the lines from other nodes arrive
const CORNER = 12;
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
    const lines = [...traceToNodes(placed.filter(it => it.toRelay)), ...traceToProviders(placed.filter(it => !it.toRelay))];
    render(this, h("svg", lines.sort((a, b) => a.width - b.width).map(drawLine)));
  }
});

const middle = box => box.top + box.height / 2;

/** The lines to one provider arrive side by side, in the order of their nodes. */
function traceToProviders(wires) {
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

/** The lines to one node share a vertical lane. Short lanes lie inside, so that fewer lines cross. */
function traceToNodes(wires) {
  const reach = group => Math.max(...group.map(({ via, end }) => Math.abs(via.top - end.top)));
  const groups = [...Map.groupBy(wires, wire => wire.to).values()].sort((a, b) => reach(a) - reach(b));
  const inner = Math.min(...wires.map(({ via, end }) => Math.min(via.left, end.left))) - CORNER - ARROW;
  const spacing = Math.min(LANE_MAX, (inner - 2) / groups.length);
  return groups.flatMap((group, lane) => group.map(wire => {
    const { start, via, end } = wire;
    const x = inner - spacing * lane;
    const y = middle(via);
    const tip = { x: end.left, y: end.top + INLET };
    const turn = Math.sign(tip.y - y) * Math.min(CORNER, Math.abs(tip.y - y) / 2);
    const out = `M${Math.max(start.left, via.left)},${y} H${x + CORNER} Q${x},${y} ${x},${y + turn}`;
    return { ...wire, tip, d: `${out} V${tip.y - turn} Q${x},${tip.y} ${x + CORNER},${tip.y} H${tip.x - ARROW}` };
  }));
}

function drawLine({ label, classes, width, select, d, tip }) {
  const wing = 2.5 + width / 2;
  return h("g", { key: label, class: classes, onclick: select },
    h("path.reach", { d }),
    h("path.line", { d, "stroke-width": width }),
    h("path.tip", { d: `M${tip.x},${tip.y} l${-ARROW},${-wing} v${2 * wing} z` }));
}
