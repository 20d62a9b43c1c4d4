// Who sends the most, who is near a limit, and who is stopped.

import { get } from "../api.js";
import { changeQueue, changeSender, changeSenderMail } from "../dialogs.js";
import { h } from "../dom.js";
import { figure, number, sentence } from "../format.js";
import { badge, button, card, detail, link, meter, moment, table, textField, usage } from "../widgets.js";

export const title = "Senders";
export const refreshSeconds = () => 5;
export const load = () => get("senders");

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
    data && [showStops, showMissed, showAboveLimit, showTop, showSenderLimits].map(showCard => showCard(cluster, data)),
  ];
}

function showSenderLimits(cluster, { uses }) {
  const action = use => [`Mail ${ABOVE_LIMIT[use.action] ?? use.action} `, use.over && badge("limit reached", "bad")];
  return card("Limits of senders", "fullest first", table(uses, use => `${use.name} ${use.limit}`, [
    ["Sender", use => use.name, "name text"],
    ["Limit", use => use.limit],
    ["In use", use => usage(use.used, use.count_max)],
    ["Above the limit", action],
    !cluster.read_only && ["", use => showOrder(use), "number"],
  ], "No sender's mail counts against a limit."));
}

const countHeld = (value, missing) => figure({ value, lacks: missing });

function showStops(cluster, { stops, missing }) {
  return card("Stopped senders", "", table(stops, stop => stop.name, [
    ["Sender", stop => stop.name, "name text"],
    ["Since", stop => [moment(stop.at_unix_s), detail(`by ${stop.by}`)]],
    ["Reason", stop => stop.reason, "text"],
    ["Held", stop => link(countHeld(stop.held, missing), "queue", { hold: `stop:${stop.name}` }), "number"],
    !cluster.read_only && ["", stop => [showOrder({ stop: stop.name }), " ",
      showRemoval(stop.name)], "number"],
  ], "No sender is stopped."));
}

function showMissed(cluster, { missed, missing }) {
  const release = name =>
    button("Release mail", () => changeSenderMail("release", name), { "aria-label": `Release mail of ${name}` });
  const senders = Object.keys(missed);
  return senders.length > 0 && card("Missed by a removal", "these senders are resumed", table(senders, name => name, [
    ["Sender", name => name, "name text"],
    ["Held", name => link(countHeld(missed[name], missing), "queue", { hold: `stop:${name}` }), "number"],
    !cluster.read_only && ["", name => [release(name), " ", showRemoval(name)], "number"],
  ]));
}

function showAboveLimit(cluster, { above_limit: held, missing }) {
  return Object.keys(held).length > 0 && card("Held above a limit", "", table(Object.keys(held), name => name, [
    ["Sender", name => name, "name text"],
    ["Held", name => link(countHeld(held[name], missing), "queue", { hold: `limit:${name}` }), "number"],
    !cluster.read_only &&
      ["", name => [showRelease(name), " ", showRemoval(name)], "number"],
  ]));
}

function showTop(cluster, { top }) {
  return card("Top senders", "last 24 hours", table(top, row => row.name, [
    ["Sender", row => link(row.name, "search", { from: row.name }), "name text"],
    ["Messages", row => meter(row.count / top[0].count, number(row.count))],
    !cluster.read_only && ["", row => row.name.includes("@") && showOrder(row), "number"],
  ], "No mail was accepted in the last 24 hours."));
}

/** Offer to stop the sender `name`, or to end the `stop` that covers it, which may have another name. */
function showOrder({ name, stop }) {
  const [order, sender] = stop ? ["resume", stop] : ["stop", name];
  return button(sentence(order), () => changeSender(order, sender), { "aria-label": `${sentence(order)} ${sender}` });
}

function showRelease(name) {
  const release = () => changeQueue("release", { filter: { hold: `limit:${name}` } });
  return button("Release mail", release, { "aria-label": `Release mail of ${name}` });
}

const showRemoval = name => button("Remove mail", () => changeSenderMail("remove", name),
  { "aria-label": `Remove mail of ${name}` });
