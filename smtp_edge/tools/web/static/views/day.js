// The last 24 hours: volumes, delays, top senders and receivers, and why mail failed or waited.

import { address, get } from "../api.js";
import { dayChart, dayLegend } from "../drawings.js";
import { h } from "../dom.js";
import { bound, count, number, size } from "../format.js";
import { card, link, meter, table, tile } from "../widgets.js";

export const title = "Last 24 hours";
export const refreshSeconds = () => 30;
export const load = () => get("day");

const ROWS_MAX = 10;

export function show({ data }) {
  if (!data) return null;
  const { total } = data;
  const mail = status => address("search", { status, since: "24h" });
  const search = name => row => link(row.name, "search", { [name]: row.name, since: "24h" });
  return [
    h("div.tiles",
      tile("Accepted", number(total.accepted), `messages, ${size(total.accepted_bytes)}`, mail("")),
      tile("Delivered", number(total.delivered),
        data.delay_s === null ? "recipients" : `95% within ${bound(data.delay_s)}`, mail("delivered")),
      tile("Deferred", number(total.deferred), "times, to a later retry"),
      tile("Bounced", number(total.bounced), "recipients", mail("bounced")),
      total.bounced_later + total.complaints > 0 &&
        tile("Bounced later", number(total.bounced_later), `and ${count(total.complaints, "complaint")}`, mail("bounced-later")),
      tile("Refused", number(total.refused), "replies to clients", mail("refused"))),
    card("Mail by hour", dayLegend(), dayChart(data, total.accepted > 0)),
    h("div.columns",
      showTop("Top senders", "Messages", data.senders, search("from")),
      showTop("Top receiving domains", "Deliveries", data.recipient_domains, search("to")),
      showTop("Why mail waited, for a provider or a retry", "Times", data.deferral_reasons),
      showTop("Why mail bounced", "Recipients", data.bounce_reasons),
      showTop("Addresses that keep bouncing", "Bounces", data.failing_recipients.filter(row => row.count > 1), search("to")),
      showTop("Why mail was refused", "Replies", data.refusal_reasons),
      showTop("Refused clients", "Replies", data.refused_clients, search("q"))),
  ];
}

function showTop(heading, unit, rows, showName = row => row.name) {
  return card(heading, unit.toLowerCase(), h("div.ranking", table(rows.slice(0, ROWS_MAX), row => row.name, [
    ["", showName, "text"],
    [unit, row => meter(row.count / rows[0].count, number(row.count)), "tight"],
  ], "None.")));
}
