// Draws a bar for each provider and node, on which its outages are marked, as status pages do.

import { h } from "./dom.js";
import { sentence, time } from "./format.js";
import { card, empty, providerLink } from "./widgets.js";

const MARK_MIN = 0.8; // percent of a bar, so that an outage of seconds shows in a week
const TICKS = [0, 0.25, 0.5, 0.75];
const LOOKS = {
  working: "working", stopped: "mail stopped", failed: "out", link: "one node's link", ordered: "drained or shut down",
  unknown: "unknown",
};

export const lookOf = ({ has_stopped_mail: hasStopped, link_from: from, kind }) =>
  (hasStopped ? "stopped" : from ? "link" : { info: "ordered", dim: "unknown" }[kind] ?? "failed");

/** Return the periods of an outage in which it stopped mail. The times between its faults are left out. */
function listStops({ parts, stopped }) {
  if (!stopped.length) return [];
  const [first, last] = stopped;
  const stops = parts.map(([from, to]) => [Math.max(from, first), Math.min(to, last)]).filter(([from, to]) => from <= to);
  return parts.length > 1 && stops.length ? stops : [stopped];
}

/** The bars begin with the first record in the range. `select(outage)` is called for a click on a mark. */
export function showTimeline({ bars, outages, until }, select) {
  if (!bars.length) return card("Timeline", "", empty("No node has records of this time."));
  const since = Math.min(until - 60, ...bars.map(bar => bar.observed[0]?.[0] ?? until));
  const percent = at => (100 * Math.max(0, at - since)) / (until - since);
  const place = (from, to, least = 0) => {
    const width = Math.max(least, percent(to) - percent(from));
    return { x: `${Math.min(100 - width, percent(from))}%`, width: `${width}%`, height: "100%" };
  };
  const mark = it => h("g", { onclick: () => select(it) },
    h("title", `${time(it.at)}: ${sentence(it.summary)}; ${it.effect}`),
    it.parts.map(part => h("rect", { class: lookOf({ ...it, has_stopped_mail: false }), ...place(...part, MARK_MIN) })),
    listStops(it).map(part => h("rect.stopped", place(...part, MARK_MIN))));
  const row = bar => {
    const own = outages.filter(it => it.name === bar.name && it.is_provider === bar.is_provider);
    const label = own.map(it => it.summary).join("; ") || `${bar.name} had no outage`;
    return h("div.bar", { key: `${bar.is_provider} ${bar.name}` },
      h("span", bar.is_provider ? h("b", providerLink(bar.name)) : [h("span.dim", "node "), h("b", bar.name)]),
      h("svg", { role: "img", "aria-label": label },
        bar.observed.map(part => h("rect.working", place(...part))),
        own.filter(it => it.link_from).map(mark), own.filter(it => !it.link_from).toReversed().map(mark)));
  };
  const tick = at => (until - since < 600 ? time(at) : time(at).slice(0, -3));
  return card("Timeline", Object.entries(LOOKS).map(([look, text]) => h("span.swatch.look", { class: look }, text)),
    h("div.bars", bars.map(row),
      h("div.ticks", TICKS.map(share => h("span", tick(since + share * (until - since)))), h("span", "now"))));
}
