// The first view: the cluster's totals, and where mail goes. The findings stand above it.

import { address, get } from "../api.js";
import { dayChart, dayLegend, hasMail } from "../drawings.js";
import { h } from "../dom.js";
import { duration, figure, names } from "../format.js";
import { showGraph } from "../graph.js";
import { showSandbox } from "../sandbox.js";
import { card, empty, link, moment, tile } from "../widgets.js";
import { keyOf, showSummary } from "./outages.js";

export const title = "Overview";
export const refreshSeconds = () => 2;

const DAY_SECONDS = 60; // the report of the day is costly for the nodes, so it is loaded less often than the graph
const EMPTY_DAY_SECONDS = 5; // a report without mail is cheap, and the first message outdates it
const day = { report: null, error: "", askedAt: -Infinity };

export async function load({ route }) {
  const seconds = day.report && !hasMail(day.report) ? EMPTY_DAY_SECONDS : DAY_SECONDS;
  if (performance.now() - day.askedAt > 1000 * seconds) loadDay();
  return { graph: await get("graph", { route }), gaps: day.report?.gaps };
}

async function loadDay() {
  day.askedAt = performance.now();
  Object.assign(day, await get("day").then(report => ({ report, error: "" }), error => ({ error: error.message })));
}

export function show({ cluster, query, data, memory }) {
  const isBusy = ["clients_mps", "delivered_mps", "failed_mps"].some(rate => cluster.totals[rate].value > 0);
  return [
    showTotals(cluster),
    showSandbox(),
    showGraph(cluster, data?.graph, query, memory),
    h("div.columns",
      card("Last 24 hours", dayLegend(), day.error ? empty(day.error) : day.report && dayChart(day.report, isBusy),
        h("footer", link("Senders, receivers and reasons", "day"), showLack(day.report?.missing))),
      card("Outages", "in the last 24 hours", cluster.events_missing && showEvents(cluster.events),
        h("footer", link("Why, and where the mail went", "outages"), showLack(cluster.events_missing)))),
  ];
}

const showLack = missing => missing?.length > 0 && `The records of ${names(missing.map(it => it.name))} are missing.`;

function showTotals({ totals, exits }) {
  const { failed_mps: failed, waiting } = totals;
  const failures = failed.lacks.length && !failed.value
    ? `no rates of ${names(failed.lacks)}` : `${figure(failed)} failed attempts/s`;
  const lost = exits.filter(exit => !exit.relays.length).map(exit => exit.name);
  const idle = waiting.lacks.length ? `no count of ${names(waiting.lacks)}` : "nothing waits";
  const oldest = waiting.value ? `the oldest for ${duration(totals.oldest_s)}` : idle;
  return h("div.tiles",
    tile("Accepted", figure(totals.clients_mps, "/s"), "from clients"),
    tile("Delivered", figure(totals.delivered_mps, "/s"), failures),
    tile("Waiting", figure(waiting), oldest, address("queue", { state: "waiting" })),
    tile("Held", figure(totals.held), "until released", address("queue", { state: "held" })),
    tile("Nodes", `${totals.relays_in_use} of ${totals.relays}`, "accept mail", address("nodes")),
    totals.hosts > 0 &&
      tile("Providers", `${totals.hosts_in_use} of ${totals.hosts}`,
        lost.length ? `can take mail; no node reaches ${names(lost)}` : "can take mail", address("providers")));
}

function showEvents(events) {
  if (!events.length) return empty("No outage was recorded.");
  return h("ol.list.events", { tabindex: 0, "aria-label": "Latest outages" }, events.map(event =>
    h("li", { key: keyOf(event) }, h("span.dim", moment(event.at)), showSummary(event))));
}
