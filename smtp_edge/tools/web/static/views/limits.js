// The limits of exits and of senders, and how much of each is in use.

import { get } from "../api.js";
import { h } from "../dom.js";
import { number } from "../format.js";
import { card, detail, table, usage } from "../widgets.js";
import { showSenderLimits } from "./senders.js";

export const title = "Limits";
export const refreshSeconds = () => 5;
export const load = () => get("senders");

export function show({ cluster, data }) {
  const parts = limit => Object.entries(limit.parts).map(([node, part]) => `${node} ${number(part)}`).join(", ");
  return [
    card("Quotas and rates of exits", "for the whole cluster",
      table(cluster.limits, limit => `${limit.hop} ${limit.limit}`, [
        ["Exit", limit => limit.name, "name"],
        ["Limit", limit => limit.limit],
        ["In use", limit => (limit.used === null
          ? [`${number(limit.mps)} messages a second`, detail(`Divided among the relays: ${parts(limit)}`)]
          : usage(limit.used, limit.count))],
      ], ["No exit has a limit. See ", h("code", "smtpmesh docs limits"), "."])),
    card("Learned limits", "which exits have revealed by their replies",
      table(cluster.learned_limits, limit => `${limit.name} ${limit.relay}`, [
        ["Exit", limit => limit.name, "name"],
        ["Relay", limit => limit.relay],
        ["Takes", limit => limit.text, "text"],
      ], "No exit is throttling a relay.")),
    data && showSenderLimits(cluster, data),
  ];
}
