// Who sends the most, who is near a limit, and who is stopped.

import { get } from "../api.js";
import { changeSender } from "../dialogs.js";
import { h } from "../dom.js";
import { number } from "../format.js";
import { badge, button, card, detail, link, meter, moment, table, textField, usage } from "../widgets.js";

export const title = "Senders";
export const refreshSeconds = () => 5;

export async function load() {
  const [senders, day] = await Promise.all([get("senders"), get("day")]);
  return { ...senders, top: day.senders.slice(0, TOP_MAX), missing: [...senders.missing, ...day.missing] };
}

const TOP_MAX = 10;
const ABOVE_LIMIT = { defer: "is deferred", refuse: "is refused", hold: "is held" };

export function show({ cluster, data }) {
  const onsubmit = event => {
    event.preventDefault();
    changeSender("stop", event.target.elements.sender.value.trim());
  };
  return [
    !cluster.read_only && h("form.filters", { onsubmit },
      textField({}, "sender", "Hold all mail of a sender, on all nodes",
        "user, address, @domain or client IP address"),
      h("button.primary", "Stop …")),
    data && [showStops, showAboveLimit, showTop, showSenderLimits].map(showCard => showCard(cluster, data)),
  ];
}

function showSenderLimits(cluster, { uses, stops }) {
  const action = use => [`Mail ${ABOVE_LIMIT[use.action] ?? use.action} `, use.over && badge("limit reached", "bad")];
  return card("Limits of senders", "fullest first", table(uses, use => `${use.name} ${use.limit}`, [
    ["Sender", use => use.name, "name text"],
    ["Limit", use => use.limit],
    ["In use", use => usage(use.used, use.count_max)],
    ["Above the limit", action],
    !cluster.read_only && ["", use => showOrder(use.name, stops), "number"],
  ], "No sender's mail counts against a limit."));
}

function showStops(cluster, { stops }) {
  return card("Stopped senders", "", table(stops, stop => stop.name, [
    ["Sender", stop => stop.name, "name text"],
    ["Since", stop => [moment(stop.at_unix_s), detail(`by ${stop.by}`)]],
    ["Reason", stop => stop.reason, "text"],
    ["Held", stop => link(number(stop.held), "queue", { state: "held" }), "number"],
    !cluster.read_only && ["", stop => showOrder(stop.name, stops), "number"],
  ], "No sender is stopped."));
}

function showAboveLimit(cluster, { above_limit: held }) {
  const release = name => button("Release", () => changeSender("release", name), { "aria-label": `Release ${name}` });
  return Object.keys(held).length > 0 && card("Held above a limit", "", table(Object.keys(held), name => name, [
    ["Sender", name => name, "name text"],
    ["Held", name => number(held[name]), "number"],
    !cluster.read_only && ["", release, "number"],
  ]));
}

function showTop(cluster, { top, stops }) {
  return card("Top senders", "last 24 hours", table(top, row => row.name, [
    ["Sender", row => link(row.name, "search", { from: row.name }), "name text"],
    ["Messages", row => meter(row.count / top[0].count, number(row.count))],
    !cluster.read_only && ["", row => row.name.includes("@") && showOrder(row.name, stops), "number"],
  ], "No mail was accepted in the last 24 hours."));
}

function showOrder(name, stops) {
  const [order, verb] = stops.some(stop => stop.name === name) ? ["resume", "Resume"] : ["stop", "Stop"];
  return button(verb, () => changeSender(order, name), { "aria-label": `${verb} ${name}` });
}
