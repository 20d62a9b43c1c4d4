// The addresses that get no mail, because they do not exist or an operator has listed them.

import { get } from "../api.js";
import { changeSuppression } from "../dialogs.js";
import { h } from "../dom.js";
import { count, number, sentence } from "../format.js";
import { button, card, detail, empty, filters, link, moment, table, textField } from "../widgets.js";

export const title = "Suppressed";
export const refreshSeconds = () => 10;
export const load = query => get("suppressed", query);

export function show({ cluster, query, data }) {
  if (data && !data.has_feedback) return empty("No address is suppressed, because the cluster has no section [feedback].");
  const onsubmit = event => {
    event.preventDefault();
    changeSuppression("add", event.target.elements.address.value.trim());
  };
  return [
    filters("suppressed", "Search", textField(query, "q", "Address", "any part", "wide")),
    data && showList(cluster, query, data),
    !cluster.read_only && h("form.filters", { onsubmit },
      textField({}, "address", "Send no more mail to an address", "ann@example.net", "wide"),
      h("button.primary", "Suppress …")),
  ];
}

function showList(cluster, query, { addresses, count: total }) {
  const all = count(total, "address", "addresses");
  const remove = ({ address }) =>
    button("Remove", () => changeSuppression("remove", address), { "aria-label": `Remove ${address}` });
  return card("Mail to these addresses bounces", total > addresses.length ? `newest ${number(addresses.length)} of ${all}` : all,
    table(addresses, row => row.address, [
      ["Address", row => link(row.address, "search", { to: row.address }), "name text"],
      ["Why", row => [`${sentence(row.origin)} ${row.origin === "operator" ? "" : "at "}${row.by}`, detail(row.reason)], "text"],
      ["Since", row => moment(row.since_unix_s), "number"],
      ["Until", row => moment(row.until_unix_s), "number"],
      !cluster.read_only && ["", remove, "number"],
    ], query.q ? "No suppressed address matches." : "No address is suppressed."));
}
