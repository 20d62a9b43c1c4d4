// The nodes with their states, and the buttons that drain them.

import { drainButton } from "../dialogs.js";
import { date, duration, number, size } from "../format.js";
import { card, detail, link, showStatus, table } from "../widgets.js";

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
  ];
}

const showHeld = relay => link(number(relay.held), "queue", { node: relay.name, state: "held" });

function showWaiting(relay) {
  if (!relay.asked) return [number(relay.waiting), detail("when last heard")];
  return [
    link(number(relay.waiting), "queue", { node: relay.name }),
    detail(relay.waiting > 0 && `oldest ${duration(relay.oldest_s)}`),
  ];
}
