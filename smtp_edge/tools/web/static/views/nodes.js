// The relays and smart hosts with their states, and the buttons that drain them.

import { changeDrain } from "../dialogs.js";
import { date, duration, latency, number, size } from "../format.js";
import { badge, button, card, detail, link, moment, table } from "../widgets.js";

export const title = "Nodes";

export function show({ cluster }) {
  const state = item => [badge(item.status.text, item.status.tone), detail(item.status.detail)];
  const order = (kind, item, isDraining) => {
    const verb = isDraining ? "Use again" : "Drain";
    return button(verb, () => changeDrain(kind, item, isDraining), { "aria-label": `${verb}: ${item.name}` });
  };
  // A smart host that only some relays have drained can go either way.
  const hostOrders = host => [
    host.draining_for.length < host.relays.length && order("host", host, false), " ",
    (host.draining_for.length > 0 || host.is_set_aside) && order("host", host, true),
  ];
  return [
    card("Nodes", "", table(cluster.relays, relay => relay.node_id, [
      ["Node", relay => [relay.name, detail(relay.zone !== "default" && `zone ${relay.zone}`)], "name"],
      ["State", state, "text"],
      ["Address", relay => relay.address],
      ["From clients", relay => relay.present && `${number(relay.clients_mps)}/s`, "number"],
      ["Waiting", showWaiting, "number"],
      ["Held", relay => relay.asked && showHeld(relay), "number"],
      ["Free disk", relay => relay.asked && size(relay.free_bytes), "number"],
      ["Version", relay => relay.software.replace("smtpmesh/", "")],
      ["Certificate ends", relay => relay.certificate_ends_at && date(relay.certificate_ends_at), "number"],
      !cluster.read_only && ["", relay => relay.asked && order("relay", relay, relay.draining), "number"],
    ])),
    card("Providers", "", table(cluster.exits.filter(exit => !exit.direct), host => host.name, [
      ["Provider", host => host.name, "name"],
      ["State", state, "text"],
      ["Routes", host => host.classes.join(", ")],
      ["Delivered", host => `${number(host.mps)}/s`, "number"],
      ["Answers in", host => host.latency_s > 0 && latency(host.latency_s), "number"],
      cluster.exits.some(exit => exit.canary) && ["Last canary", showCanary, "number"],
      !cluster.read_only && ["", hostOrders, "number"],
    ], "No node uses a provider.")),
  ];
}

function showCanary({ canary }) {
  if (!canary) return "none has arrived";
  return [moment(canary.sent_unix_s), detail(`took ${latency(canary.took_s)}${canary.junk ? ", in junk" : ""}`)];
}

const showHeld = relay => link(number(relay.held), "queue", { node: relay.name, state: "held" });

function showWaiting(relay) {
  if (!relay.asked) return [number(relay.waiting), detail("when last heard")];
  return [
    link(number(relay.waiting), "queue", { node: relay.name }),
    detail(relay.waiting > 0 && `oldest ${duration(relay.oldest_s)}`),
  ];
}
