// The outages that the nodes have stored: what took no mail, when and why, and where the mail went meanwhile.

import { get } from "../api.js";
import { h } from "../dom.js";
import { count, minute, sentence } from "../format.js";
import { card, detail, link, moment, providerLink, rangeTabs, table } from "../widgets.js";

export const title = "Outages";
export const refreshSeconds = () => 10;
export const load = query => get("outages", query);

const bindUnits = text => text.replace(/(\d) (?=(s|min|h|d)\b)/g, "$1\u00a0");

export function show({ query, data }) {
  return [
    rangeTabs("outages", query),
    data && showOutages(data.outages, data.omitted),
    data && card("Availability of providers", "of the time that a node observed",
      table(data.availability, row => row.name, [
        ["Provider", row => providerLink(row.name), "name"],
        ["Last day", row => showAvailability(row.day)],
        ["Last week", row => showAvailability(row.week)],
      ], "No node has observed a provider yet.")),
  ];
}

export const keyOf = outage => `${outage.at} ${outage.name} ${outage.kind}`;

export function showSummary({ name, is_provider: isProvider, text, kind }) {
  const subject = isProvider ? ["Provider ", providerLink(name)] : name ? `Node ${name}` : "The cluster";
  return h("span.swatch.summary", { class: kind }, h("b", subject), ` ${bindUnits(text)}`);
}

export function showOutages(outages, omitted) {
  const when = it => [moment(it.at), " to ", it.ongoing ? "now" : moment(it.until), detail(it.witnesses)];
  const mail = it => it.mail.length > 0 && [
    it.mail.map(line => h("div", bindUnits(line))),
    detail(link("Mail of that time", "search", { since: minute(it.at), until: minute(it.until) })),
  ];
  return card("What happened", omitted ? `without the shortest ${count(omitted, "outage")}` : "the latest first",
    table(outages, keyOf, [
      ["Outage", it => [showSummary(it), detail(sentence(it.reason))], "text"],
      ["When", when, "period"],
      ["Mail meanwhile, and its delay", mail, "text half"],
    ], "No outage was recorded in this time."));
}

export const showAvailability = span => [span?.text ?? "unknown", detail(span?.detail)];
