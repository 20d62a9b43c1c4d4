// One provider: its state and availability, its charts and outages, the nodes' links to it, and its limits.

import { address, getAll } from "../api.js";
import { drainButton } from "../dialogs.js";
import { h } from "../dom.js";
import { explainNoScore, latency, number, score } from "../format.js";
import {
  badge, card, detail, empty, facts, link, moment, rangeTabs, showStatus, table, tile, usage,
} from "../widgets.js";
import { showCharts } from "./charts.js";
import { showOutages } from "./outages.js";
import { describeProvider, showDelivered, showRate } from "./providers.js";

export const title = "Provider";
export const refreshSeconds = query => (query.range === "week" ? 60 : 15);
export const load = ({ name, range }) => getAll({ outages: { range }, charts: { range }, links: { name }, day: {} });
export const watch = ({ cluster, query }) => describeProvider(query.name, cluster).status.text;

export function show({ cluster, query, data }) {
  const provider = describeProvider(query.name ?? "", cluster, data);
  const { name, exit, availability } = provider;
  if (!exit && !availability && !data?.charts.providers.some(it => it.name === name)) {
    const words = name === "mx" ? "No mail has gone directly to MX hosts yet. " : `No provider named ${name} is known. `;
    return data && empty(words, link("All providers", "providers"));
  }
  const available = span => tile(`Available, last ${span}`, availability?.[span].text ?? "unknown",
    availability?.[span].detail);
  return [
    card(exit?.name ?? name, exit && !exit.direct && !cluster.read_only && showOrders(exit), facts([
      ["State", showStatus(provider)],
      ["Routes", exit?.classes.length && exit.classes.map(route => h("div", link(route, "overview", { route })))],
      ["Last canary", cluster.exits.some(it => it.canary) && showCanary(exit?.canary)],
      ["Mail", link("Failed attempts", "search", { via: name, failed: "yes" })],
    ])),
    data && [
      h("div.tiles", available("day"), available("week"),
        tile("Delivered now", showRate(exit), exit?.latency_s > 0 && `answers in ${latency(exit.latency_s)}`),
        tile("Recipients in 24 hours", showDelivered(provider), `${number(provider.overflow)} as overflow`,
          address("search", { via: name, status: "delivered", since: "24h" }))),
      rangeTabs("provider", query),
      data.charts.providers.filter(it => it.name === name).map(it => showCharts(it, data.charts, "Charts")),
      showOutages(data.outages.outages.filter(it => it.is_provider && it.name === name), data.outages.omitted),
      showLinks(data.links),
    ],
    showLimits(name, cluster),
  ];
}

/** A smart host that only some nodes have drained can go either way. */
const showOrders = host => [
  host.draining_for.length < host.relays.length && drainButton("host", host, false),
  (host.draining_for.length > 0 || host.is_drained || host.is_set_aside) && drainButton("host", host, true),
];

function showCanary(canary) {
  if (!canary) return "none has arrived";
  return [moment(canary.sent_unix_s), detail(`took ${latency(canary.took_s)}${canary.junk ? ", in junk" : ""}`)];
}

function showLinks({ route, links }) {
  const ratio = key => it => (explainNoScore(it) ? h("span.dim", explainNoScore(it)) : score(it[key]));
  return card("Links from the nodes", route && `in the last minutes, for the route ${route}`, table(links, it => it.from, [
    ["Node", it => it.from, "name"],
    ["State", it => (it.is_stale ? badge("no news") : badge(it.fault || it.state, it.tone || undefined))],
    ["Reason", it => it.reason, "text"],
    ["Connects", ratio("availability"), "number"],
    ["Reliability", ratio("reliability"), "number"],
    ["Latency", it => it.latency_s > 0 && latency(it.latency_s), "number"],
  ], "No route uses this provider."));
}

/** The limits of domains and sites are on the page of the MX hosts. */
function showLimits(name, { exits, limits, learned_limits: learned }) {
  const isOwn = limit => (name === "mx" ? exits.every(exit => exit.name !== limit.name) : limit.name === name);
  const domain = name === "mx" && ["Of", limit => limit.name, "name"];
  const parts = limit => Object.entries(limit.parts).map(([node, part]) => `${node} ${number(part)}`).join(", ");
  return h("div.columns",
    card("Quotas and rates", "for the whole cluster", table(limits.filter(isOwn), it => `${it.hop} ${it.limit}`, [
      domain,
      ["Limit", limit => limit.limit],
      ["Used", limit => (limit.used === null
        ? [`${number(limit.mps)} messages a second`, detail(`Divided among the nodes: ${parts(limit)}`)]
        : usage(limit.used, limit.count))],
    ], "It has no configured limit.")),
    card("Learned limits", "which its replies have revealed", table(learned.filter(isOwn), it => `${it.name} ${it.relay}`, [
      domain,
      ["Node", limit => limit.relay],
      ["Takes", limit => limit.text, "text"],
    ], "It is not throttling any node.")));
}
