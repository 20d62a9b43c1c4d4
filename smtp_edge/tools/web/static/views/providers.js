// All providers side by side. Each name leads to the provider's page.

import { getAll } from "../api.js";
import { figure, number } from "../format.js";
import { card, detail, meter, providerLink, showStatus, table } from "../widgets.js";
import { AVAILABILITY_NOTE, showAvailability } from "./outages.js";

export const title = "Providers";
export const refreshSeconds = () => 30;
export const load = () => getAll({ outages: { range: "hour" }, day: {} });

export const nameOf = exit => (exit.direct ? "mx" : exit.name);

export const showRate = exit => (exit ? figure(exit.mps, "/s") : "0/s");

export const showDelivered = ({ delivered, lacks }) => figure({ value: delivered, lacks });

/** Collect what is known of a provider. One that was removed from the configuration has only a history. */
export function describeProvider(name, cluster, data) {
  const find = rows => rows?.find(row => row.name === name);
  const exit = cluster.exits.find(it => nameOf(it) === name);
  return {
    name, exit,
    status: exit?.status ?? { text: "no node uses it", tone: "dim" },
    availability: find(data?.outages.availability),
    delivered: find(data?.day.providers)?.count ?? 0,
    lacks: data?.day.missing.map(node => node.name) ?? [],
    overflow: find(data?.day.overflow)?.count ?? 0,
  };
}

export function show({ cluster, data }) {
  const names = new Set([...cluster.exits.map(nameOf), ...(data?.day.providers ?? []).map(row => row.name)]);
  const delivered = row => [
    meter(row.delivered / (data.day.total.delivered || 1), showDelivered(row)),
    detail(row.overflow > 0 && `${number(row.overflow)} as overflow`),
  ];
  return card("All providers", AVAILABILITY_NOTE, table([...names].map(name => describeProvider(name, cluster, data)), row => row.name, [
    ["Provider", row => providerLink(row.name), "name"],
    ["State", showStatus, "text"],
    ["Now", row => showRate(row.exit), "number"],
    data && ["Recipients in 24 hours", delivered],
    data && ["Available, last day", row => showAvailability(row.availability?.day)],
    data && ["Available, last week", row => showAvailability(row.availability?.week)],
  ], "No node uses a provider."));
}
