// The outages that the nodes have stored: what took no mail, when and why, and where the mail went meanwhile.

import { get } from "../api.js";
import { h } from "../dom.js";
import { count, minute, sentence } from "../format.js";
import { lookOf, showTimeline } from "../timeline.js";
import { card, detail, empty, facts, link, moment, providerLink, rangeTabs, table } from "../widgets.js";

export const title = "Outages";
export const refreshSeconds = () => 10;
export const load = query => get("outages", query);

export const AVAILABILITY_NOTE = "availability omits unknown time, such as that since a refusing provider's last test";

const bindUnits = text => text.replace(/(\d) (?=(s|min|h|d)\b)/g, "$1\u00a0");

export function show({ query, data }) {
  return [
    rangeTabs("outages", query),
    data && showTimeline(data, unfold),
    data && showOutages(data.outages, data.omitted),
    data && card("Availability of providers", AVAILABILITY_NOTE,
      table(data.availability, row => row.name, [
        ["Provider", row => providerLink(row.name), "name"],
        ["Last day", row => showAvailability(row.day)],
        ["Last week", row => showAvailability(row.week)],
      ], `No node ${data.missing.length ? "that answered " : ""}has observed a provider yet.`)),
  ];
}

export const keyOf = outage => `${outage.at} ${outage.name} ${outage.kind} ${outage.link_from}`;

function unfold(outage) {
  const entry = [...document.querySelectorAll(".outage")].find(it => it.dataset.key === keyOf(outage));
  entry.open = true;
  entry.querySelector("summary").focus();
}

function nameSubject({ name, is_provider: isProvider, link_from: from }, showProvider) {
  if (!isProvider) return name ? `Node ${name}` : "The cluster";
  return [from ? `The link from ${from} to ` : "Provider ", showProvider(name)];
}

export const showSummary = it =>
  h("span.swatch.summary.look", { class: lookOf(it) }, h("b", nameSubject(it, providerLink)), ` ${bindUnits(it.text)}`);

export function showOutages(outages, omitted) {
  const order = `the worst for mail first${omitted ? `, without the shortest ${count(omitted, "outage")}` : ""}`;
  return card("What happened", order,
    outages.length ? outages.map(showEntry) : empty("No outage was recorded in this time."));
}

function showEntry(it) {
  return h("details.outage", { key: keyOf(it), "data-key": keyOf(it), class: `harm-${it.harm}` },
    h("summary",
      h("span.effect", bindUnits(sentence(it.effect))),
      h("span.swatch.look", { class: lookOf(it) }, h("b", nameSubject(it, String)), ` ${bindUnits(it.text)}`),
      h("span.dim", moment(it.at))),
    facts([
      ["When", [moment(it.at), " to ", it.ongoing ? "now" : moment(it.until), detail(it.witnesses)]],
      ["Why", bindUnits(sentence(it.reason))],
      ["Mail meanwhile, and its delay", it.mail.length > 0 && [
        it.mail.map(line => h("div", bindUnits(line))),
        detail(link("Mail of that time", "search", { since: minute(it.at), until: minute(it.until) })),
      ]],
    ]));
}

export const showAvailability = span => [span?.text ?? "unknown", detail(span?.detail)];
