// One relay's routing table, with the reason why each next hop is used or not.

import { address, get } from "../api.js";
import { h } from "../dom.js";
import { duration, explainNoScore, latency, nameRoute, number, percent, sentence } from "../format.js";
import { badge, card, detail, empty, filters, link, meter, notice, table, tabs, textField, toneOf } from "../widgets.js";

export const title = "Routes";
export const refreshSeconds = () => 3;
export const load = query => get("routes", query);

const KINDS = { host: "provider", peer: "node", mx: "MX hosts" };
const STATES = {
  unknown: "not tried yet", refusing: "refusing mail", "set-aside": "set aside",
  "out-of-quota": "out of quota", "no-path": "no path",
};

export function show({ cluster, query, data }) {
  const node = query.node || cluster.seen_by;
  return [
    tabs("Node", cluster.relays.filter(relay => relay.listed).map(
      ({ name }) => [name, address("routes", { ...query, node: name }), name === node])),
    filters("routes", "Explain",
      h("input", { type: "hidden", name: "node", value: node }),
      textField(query, "to", "Where would mail go for this recipient?", "ann@example.org", "wide"),
      textField(query, "from", "Sender, if routes depend on it", "optional")),
    data?.expanded_by.length > 0 &&
      notice("info", `The sink ${data.expanded_by.join(" or ")} is asked first, and may replace this address.`),
    data?.sink_notes.map(text => notice("info", sentence(text))),
    data?.routes.map(route => h("div", { key: route.class_id }, showRoute(node, route))),
    data?.more > 0 && empty(`${number(data.more)} more routes are not shown. Enter a recipient to see its route.`),
    data && !data.routes.length && !data.missing.length && !data.sink_notes.length &&
      empty("There is no route yet. A domain that is delivered directly appears with its first mail."),
  ];
}

const showName = ({ hop, label }) => (hop.startsWith("host:") ? link(label, "provider", { name: hop.slice(5) }) : label);

function showReliability(hop) {
  const reason = explainNoScore(hop);
  if (reason) return h("span.dim", reason);
  return [percent(hop.reliability), detail(`connects ${percent(hop.availability)}`)];
}

const showArrival = hop => ("arrival_s" in hop ? duration(hop.arrival_s) : h("span.dim", "unmeasured"));

function describeChoice({ label, state }, route) {
  if (["refusing", "hanging"].includes(state)) return `The next message tests ${label}, which is ${state}. It waits if that fails.`;
  if (route.is_stopped) return `No provider takes mail now, so the next message goes to ${label} only as a test.`;
  return `The next message goes to ${label}.`;
}

function showRemoteHosts(hosts) {
  const showPaths = ({ paths, reason }) => (paths.length
    ? paths.map(path => h("div", path.replace(" host:", " ").replaceAll("->", "→"))) : reason);
  return hosts.length > 0 && table(hosts, host => host.hop, [
    ["Through other nodes", ({ hop }) => showName({ hop, label: hop.slice(5) }), "name"],
    ["State", host => badge(STATES[host.state] ?? host.state, toneOf(host.state))],
    ["Path", showPaths, "text"],
  ]);
}

function showRoute(node, route) {
  const waiting =
    link(`${number(route.backlog)} waiting at ${node}`, "queue", { node, class: route.class_id, state: "waiting" });
  const pin = route.pinned_to && badge(`pinned to ${route.pinned_to} for ${duration(route.pinned_s)}`, "warn");
  const capacity = hop => (hop.capacity_proven ? `${number(hop.capacity_mps)}/s` : h("span.dim", "unmeasured"));
  const chosen = route.next_hops.find(hop => hop.verdict === "chosen");
  const lines = [...route.tier_lines, route.outlook].filter(Boolean);
  return card(`Route ${nameRoute(route.class_id)}`, [pin, waiting],
    lines.length > 0 && h("p.padded", lines.map(line => [`${sentence(line)}.`, h("br")])),
    table(route.next_hops, hop => hop.hop, [
      ["Next hop", hop => [showName(hop), detail(KINDS[hop.hop.split(":")[0]])], "name"],
      route.tiers.length > 1 && ["Tier", hop => (hop.tier ? `${hop.tier}` : ""), "number"],
      ["State", hop => badge(STATES[hop.state] ?? hop.state, toneOf(hop.state))],
      ["Share of mail", hop => (route.next_hops.some(it => it.share > 0) ? meter(hop.share) : "no mail")],
      ["Reason", hop => hop.reason, "text"],
      ["Reliable", showReliability, "number"],
      route.next_hops.some(hop => "arrival_s" in hop) && ["Arrives in", showArrival, "number"],
      ["Capacity", capacity, "number"],
      ["Answers in", hop => ("latency_s" in hop ? latency(hop.latency_s) : h("span.dim", "unmeasured")), "number"],
      ["Connections", hop => `${hop.inflight} of ${hop.window}`, "number"],
    ], "This route has no next hop."),
    showRemoteHosts(route.remote_hosts),
    h("footer", chosen ? describeChoice(chosen, route) : `New mail would wait: ${route.rule}.`));
}
