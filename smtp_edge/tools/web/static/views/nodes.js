// The nodes with their states, the buttons that drain them, and the standing orders.

import { drainButton } from "../dialogs.js";
import { date, duration, number, size } from "../format.js";
import { card, detail, link, moment, showStatus, table } from "../widgets.js";

export const title = "Nodes";

export function show({ cluster }) {
  return [
    card("Nodes", "", table(cluster.relays, relay => relay.node_id, [
      ["Node", relay => [relay.name, detail(relay.zone !== "default" && `zone ${relay.zone}`)], "name"],
      ["State", showStatus, "text"],
      ["Address", relay => relay.address],
      ["From clients", relay => relay.present && `${number(relay.clients_mps)}/s`, "number"],
      ["Waiting", showWaiting, "number"],
      ["Held", relay => relay.asked && showHeld(relay), "number"],
      ["Free disk", relay => relay.asked && size(relay.free_bytes), "number"],
      ["Version", relay => relay.software.replace("smtpmesh/", "")],
      ["Certificate ends", relay => relay.certificate_ends_at && date(relay.certificate_ends_at), "number"],
      !cluster.read_only && ["", relay => relay.asked && drainButton("relay", relay, relay.draining), "number"],
    ])),
    cluster.orders.length > 0 && showOrders(cluster.orders),
  ];
}

const showOrders = orders => card("Standing orders", "", table(orders, it => `${it.text} ${it.cluster}`, [
  ["Order", it => it.text, "text"],
  ["For", it => (it.cluster ? "the cluster" : "single nodes")],
  ["In force at", it => it.nodes.join(", "), "text"],
  ["Given", it => [moment(it.at_unix_s), detail(`by ${it.by}`)]],
  ["Until", it => (it.until_unix_s ? moment(it.until_unix_s) : "it is undone")],
]));

const showHeld = relay => link(number(relay.held), "queue", { node: relay.name, state: "held" });

function showWaiting(relay) {
  if (!relay.asked) return [number(relay.waiting), detail("when last heard")];
  return [
    link(number(relay.waiting), "queue", { node: relay.name, state: "waiting" }),
    detail(relay.waiting > 0 && `oldest ${duration(relay.oldest_s)}`),
  ];
}
