// Shows the routing graph of one route: the nodes, the providers by tier, and a labelled line for each link.
// The nodes of a mesh stand in `graph.columns`, in the order in which mail passes them.
//
// `memory.link` and `memory.node` hold what is selected, and `memory.showsAll` whether idle links are wanted.

import { address, go, redraw } from "./api.js";
import { h } from "./dom.js";
import {
  count, duration, explainNoScore, figure, latency, nameRoute, names, number, score, sentence, size,
} from "./format.js";
import { badge, button, card, detail, empty, facts } from "./widgets.js";
import "./wires.js";

const FEW_NODES = 4; // with more nodes, idle healthy links are hidden
const WIDTH_MAX = 6; // in pixels, of the line with the most mail
const FULL_MPS = 5; // at lower rates even that line is thinner
const DETOURS_MAX = 4;
const FEW_ONWARD = 3; // in a mesh, a node's idle links towards the providers are shown if it has at most this many

const idOf = link => `${link.from} ${link.hop}`;
const lookOf = link => (link.is_stale ? "stale-link" : link.fault ? `failed ${link.tone}`
  : link.by_gossip ? "unmeasured" : link.mps ? "flow" : link.is_path ? "next" : link.is_reserve ? "reserve" : "idle");
const bytesOf = link => `${size(link.bytes_per_s)}/s`;

export function showGraph(cluster, graph, query, memory) {
  const chosen = query.route ?? graph?.route ?? cluster.routes[0];
  const onchange = event => go("overview", { route: event.target.value });
  const choice = chosen && h("form", h("label.inline", "Route", h("select", { onchange },
    [...new Set([...cluster.routes, chosen])].map(
      value => h("option", { key: value, value, selected: value === chosen }, nameRoute(value))))));
  return card("Routing graph", choice, graph && (graph.links.length
    ? showContent(cluster.relays.filter(relay => relay.listed), graph, memory)
    : empty("No node has a link for this route. A domain that is delivered directly appears with its first mail.")));
}

function showContent(relays, graph, memory) {
  const isMesh = graph.columns.length > 1;
  const isDense = relays.length > FEW_NODES;
  const isNotable = link => !link.is_stale && (link.is_path || link.tone || (link.by_gossip && !link.to_relay));
  const onward = isMesh ? listOnward(graph) : new Set();
  const isChosen = link => link.from === memory.node || idOf(link) === memory.link;
  const links = graph.links.filter(link =>
    !isDense || memory.showsAll || isNotable(link) || onward.has(link) || isChosen(link));
  const selected = links.find(link => idOf(link) === memory.link);
  const byNode = Map.groupBy(links, link => link.from);
  const onkeydown = event => {
    if (event.key === "Escape") clearSelection(memory);
  };
  const showColumn = column => column.flatMap(name => relays.filter(relay => relay.name === name)).map(
    relay => showMember(relay, graph.waiting[relay.name] ?? 0, byNode.get(relay.name) ?? [], memory));
  const classes = [isDense && "dense", links.some(link => link.to_relay) && "meshed", isMesh && "layered"];
  return h("div.routing", { onkeydown },
    showDetours(graph),
    h("div.graph", { class: classes.filter(Boolean).join(" "), "data-columns": graph.columns.length },
      h("graph-wires", { "aria-hidden": "true", plot: listWires(links, selected, memory) }),
      h("div.members", isMesh
        ? graph.columns.map(column => h("div.column", showColumn(column)))
        : [showHeadings(), showColumn(graph.columns[0])]),
      h("div.tiers", graph.tiers.map((tier, index) => showTier(tier, index, links)))),
    h("div.panel", selected && showPanel(selected, graph, memory)),
    showLegend(isDense, graph.links.length - links.length, links, memory));
}

/** Return the links that lead towards the providers, except where a node has many such regular links, or reserves. */
function listOnward({ columns, links }) {
  const places = new Map(columns.flatMap((column, place) => column.map(name => [name, place])));
  const onward = links.filter(link => !link.to_relay || places.get(link.to) > places.get(link.from));
  const groups = Map.groupBy(onward, link => `${link.from} ${link.is_reserve}`);
  return new Set([...groups.values()].filter(group => group.length <= FEW_ONWARD).flat());
}

function toggle(memory, key, value) {
  memory[key] = memory[key] === value ? null : value;
  redraw();
}

function clearSelection(memory) {
  document.querySelector(".graph .label[aria-pressed=true]")?.focus();
  Object.assign(memory, { link: null, node: null });
  redraw();
}

function listWires(links, selected, memory) {
  const fastest = Math.max(FULL_MPS, ...links.map(link => link.mps));
  const touchesNode = link => link.from === memory.node || (link.to_relay && link.to === memory.node);
  const isFaded = link => (selected ? link !== selected : memory.node && !touchesNode(link));
  return links.map(link => ({
    from: `node ${link.from}`,
    label: idOf(link),
    to: link.to_relay ? `node ${link.to}` : link.hop,
    toRelay: link.to_relay,
    classes: `${lookOf(link)}${isFaded(link) ? " faded" : ""}`,
    width: link.mps ? 2.5 + ((WIDTH_MAX - 2.5) * link.mps) / fastest : link.is_path || link.fault ? 1.5 : 1,
    select: () => toggle(memory, "link", idOf(link)),
  }));
}

function showDetours({ detours, failover }) {
  const lines = detours.map(({ node, through, why }) =>
    h("p", { key: node }, h("b", node), " sends mail through ", h("b", names(through)), `, because ${why}.`));
  if (failover) lines.unshift(h("p", { key: "" }, `${failover}.`));
  const folded = lines.splice(DETOURS_MAX);
  return lines.length > 0 &&
    h("div.detours", lines, folded.length > 0 && h("details", h("summary", `${folded.length} more`), folded));
}

const showHeadings = () => h("div.member.headings", { "aria-hidden": "true" },
  h("span.own", "Nodes"), h("span.exits", "Links: connects · reliability"), h("span.peers", "Links to other nodes"));

function showMember({ name, status, clients_mps: mps }, waiting, links, memory) {
  const isWell = status.tone === "good";
  const load = waiting > mps ? `${number(waiting)} waiting` : `accepts ${number(mps)}/s`; // less is just being sent
  const labels = toRelay => links.filter(link => link.to_relay === toRelay).map(link => showLabel(link, memory));
  return h("div.member", { key: name, role: "group", "aria-label": `Node ${name}` },
    button([h("b", name), h("span", isWell ? load : status.text)],
      () => toggle(memory, "node", name),
      { class: `box own ${isWell ? "" : status.tone}`, "data-end": `node ${name}`,
        "aria-pressed": String(memory.node === name) }),
    h("div.exits", labels(false)),
    h("div.peers", labels(true)));
}

function showLabel(link, memory) {
  const scores = explainNoScore(link) || `${score(link.availability)} · ${score(link.reliability)}`;
  const state = lookOf(link) === "reserve" ? "in reserve" : ["standby", "late"].includes(link.state) && link.state;
  const words = link.fault || (link.is_stale ? "no news" : state);
  const rate = lookOf(link) === "unmeasured" ? "?/s" : link.mps > 0 ? `${number(link.mps)}/s` : "";
  const load = lookOf(link) === "reserve" || link.is_stale ? "" : describeLoad(link);
  return button(
    [h("b", link.to_relay && "to ", link.to), h("span.rate", rate),
      h("span.scores", { class: !words && link.tone }, words || scores),
      load && h("span.load", { class: (link.is_full || (link.is_reserve && link.mps > 0)) && "marked" }, load)],
    () => toggle(memory, "link", idOf(link)),
    { key: link.hop, class: `label ${lookOf(link)}`, "data-end": idOf(link), title: `${link.from} to ${link.to}`,
      "aria-label": `${link.from} to ${link.to} ${rate} ${words || scores} ${load}`,
      "aria-pressed": String(memory.link === idOf(link)) });
}

/** Return the second line of a label, or "". */
function describeLoad(link) {
  const bytes = link.bytes_per_s > 0 && !link.fault && bytesOf(link);
  return [bytes, link.is_full && "full", link.is_reserve && "reserve"].filter(Boolean).join(" · ");
}

function showTier({ cost, providers }, index, links) {
  const isCrowded = providers.some(({ hop }) => links.filter(link => link.hop === hop).length > FEW_NODES);
  return h("div.tier", { key: cost, class: isCrowded && "crowded", role: "group", "aria-label": `Tier ${index + 1}` },
    h("span", h("b", `Tier ${index + 1}`), h("span", cost >= 100 ? "backup" : `cost ${cost}`)),
    providers.map(({ hop, name, direct, mps, status }) => h("a.box",
      { key: hop, "data-end": hop, title: name, href: address("provider", { name: direct ? "mx" : name }),
        class: status.tone !== "good" ? status.tone : mps.value > 0 && "info" },
      h("b", name), mps.value > 0 && h("span", figure(mps, "/s")), h("span.note", status.text))));
}

function showPanel(link, graph, memory) {
  const ratio = (value, meaning) => explainNoScore(link) || [score(value), detail(meaning)];
  const cost = link.cost ? `plus cost ${link.cost}` : "1 is the best";
  const source = link.by_gossip ? "heard by gossip" : `from ${link.from} itself`;
  return h("section", { "aria-label": "Selected link" },
    h("header", h("h3", `${link.from} → ${link.to}`),
      badge(link.fault || link.state, link.is_stale ? "dim" : link.tone || undefined),
      h("span.dim", sentence(link.reason)), button("Close", () => clearSelection(memory))),
    facts([
      ["Connects", ratio(link.availability, "of the last minutes")],
      ["Reliability", ratio(link.reliability, "of attempts succeed")],
      ["Latency", link.latency_s ? latency(link.latency_s) : "unknown"],
      ["Arrives in", link.arrival_s > 0 && [duration(link.arrival_s), detail("its last canary")]],
      ["Length", link.length ? [link.length.toFixed(2), detail(link.fault ? "once it works again" : cost)] : "unknown"],
      ["Mail", link.by_gossip ? "unknown" : `${number(link.mps)}/s`],
      ["Data", [bytesOf(link), link.is_full && detail("the link is full")]],
      ["Bandwidth", link.bandwidth_bytes_per_s > 0 && `${size(link.bandwidth_bytes_per_s)}/s`],
      ["Reserve", link.is_reserve && ["yes", detail("used if no other path works")]],
      ["Age of the news", [duration(link.age_s + graph.age_s), detail(source)]],
    ]));
}

function showLegend(isDense, hiddenCount, links, memory) {
  const key = (text, look) => h("span.key", { class: look }, text);
  return h("div.legend",
    key("carries mail", "flow"), key("would get the next mail", "next"), key("idle", "idle"),
    links.some(link => link.is_reserve) && key("in reserve", "reserve"),
    key("takes no mail", "failed bad"), links.some(link => link.by_gossip) && key("rate unknown", "unmeasured"),
    isDense && button(memory.showsAll ? "Hide idle links" : `Show ${count(hiddenCount, "idle link")}`,
      () => toggle(memory, "showsAll", true)));
}
