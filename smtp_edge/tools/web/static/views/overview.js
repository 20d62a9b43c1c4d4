// The first view: what needs attention, the cluster's totals, and where mail goes.

import { address, get } from "../api.js";
import { dayChart, dayLegend, flowLegend, flowMap } from "../drawings.js";
import { h } from "../dom.js";
import { count, duration, names, number } from "../format.js";
import { badge, card, empty, link, moment, notice, prose, tile } from "../widgets.js";

export const title = "Overview";
export const refreshSeconds = () => 60;
export const load = () => get("day");

const TONES = { critical: "bad", warning: "warn", unknown: "dim", note: "dim" };

export function show({ cluster, data }) {
  return [
    showTotals(cluster),
    showFindings(cluster),
    h("div.map-card", card("Where mail goes now", flowLegend(cluster), h("div.padded", flowMap(cluster)))),
    h("div.columns",
      card("Last 24 hours", dayLegend(), data && dayChart(data),
        h("footer", link("Senders, receivers and reasons", "day"))),
      card("Changes", "since smtpmesh web started", showEvents(cluster.events))),
  ];
}

function showFindings({ findings, missing }) {
  if (!findings.length) return !missing.length && notice("good", h("b", "Healthy. "), "No node reports a problem.");
  return card("Needs attention", h("code", "smtpmesh health"), h("ul.list", findings.map(finding =>
    h("li", { key: `${finding.cause} ${finding.subject}` },
      badge(finding.level, TONES[finding.level]),
      h("div", finding.nodes.length > 0 && h("b", `${names(finding.nodes)}: `), prose(finding.text),
        " ", h("code", `smtpmesh docs ${finding.entry}`),
        finding.advice && h("pre", finding.advice))))));
}

function showTotals({ totals }) {
  const oldest = totals.waiting ? `the oldest for ${duration(totals.oldest_s)}` : "nothing waits";
  return h("div.tiles",
    tile("Accepted", `${number(totals.clients_mps)}/s`, "from clients"),
    tile("Delivered", `${number(totals.delivered_mps)}/s`, `${number(totals.failed_mps)} failed attempts/s`),
    tile("Waiting", number(totals.waiting), oldest, address("queue")),
    tile("Held", number(totals.held), "until released", address("queue", { state: "held" })),
    tile("Relays", `${totals.relays_in_use} of ${totals.relays}`,
      `${totals.hosts_in_use} of ${count(totals.hosts, "smart host")} in use`, address("nodes")));
}

function showEvents(events) {
  if (!events.length) return empty("No relay or smart host has changed its state.");
  return h("ol.list.events", { tabindex: 0, "aria-label": "Changes" }, events.map(event =>
    h("li", { key: `${event.at} ${event.name} ${event.text}` },
      h("span.dim", moment(event.at)),
      h("span.swatch", { class: event.kind }, h("b", event.name), ` ${event.text}`))));
}
