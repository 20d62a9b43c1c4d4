// Finds waiting, finished and refused mail on all relays. Without a query it lists the newest mail.

import { get } from "../api.js";
import { h } from "../dom.js";
import { duration, latency, none, number, time } from "../format.js";
import {
  badge, card, choiceField, detail, envelope, filters, link, moment, table, textField, toneOf,
} from "../widgets.js";

export const title = "Search";
export const load = query => get("search", { ...query, zone: Intl.DateTimeFormat().resolvedOptions().timeZone });

const STATUSES = [
  ["", "Any"], ["delivered", "Delivered"], ["waiting", "Waiting"], ["held", "Held"],
  ["bounced", "Bounced"], ["bounced-later", "Bounced later"], ["complained", "Complained"],
  ["refused", "Refused"], ["removed", "Removed"],
];

export function show({ query, data }) {
  const { before, ...firstPage } = query;
  return [
    filters("search", "Search",
      textField(query, "q", "Anything",
        "address, domain, Message-ID, queue id, subject or client; * is a wildcard", "full"),
      textField(query, "from", "Sender", "address or domain", "wide"),
      textField(query, "to", "Recipient", "address or domain", "wide"),
      textField(query, "subject", "Subject", data?.keeps_subjects === false ? "not kept" : "any part"),
      choiceField(query, "status", "Status", STATUSES),
      h("div.break"),
      textField(query, "since", "Since", "yesterday", "wide"),
      textField(query, "until", "Until", "14:30", "wide"),
      textField(query, "via", "Provider", "name, or mx"),
      textField(query, "slower", "Slower than (s)", "10"),
      choiceField(query, "failed", "Attempt", [["", "Any"], ["yes", "Failed"]])),
    data && card(Object.keys(firstPage).length ? "Matching mail" : "Newest mail", describeReach(data),
      table(data.messages, message => message.id, [
        ["To", message => showRecipient(message, query), "address"],
        data.keeps_subjects && ["Subject", message => message.first.subject, "text"],
        ["Status", message => [showStatus(message), detail(describeOthers(message))], "tight"],
        ["Path", message => [describePath(message), detail(describeReply(message))], "text"],
        ["Delay", message => showDelay(message.lead.delay_s), "number"],
        ["Received", message => moment(message.first.received_at), "number"],
      ], describeNothing(query, data)),
      (before || data.before) && h("footer", before && link("Newest", "search", firstPage),
        data.before && link("Older", "search", { ...firstPage, before: data.before }))),
  ];
}

const showDelay = seconds => (seconds ? (seconds < 90 ? latency : duration)(seconds) : "");

/** Show the recipient whose fate leads. The address of an alias stays, because it is what people have written to. */
function showRecipient(message, { q, to }) {
  const { id, first, lead } = message;
  const recipients = showsAlias(message) || !lead.recipients.length ? first.recipients : lead.recipients;
  return envelope(id, { ...first, recipients }, { q, to });
}

const showsAlias = ({ is_of_target: isOfTarget, lead }) => isOfTarget || lead.status === "expanded";

/** Return the leading reply. Beside the address of an alias, it names the target who has got it. */
function describeReply(message) {
  const { lead } = message;
  const isOfTarget = showsAlias(message) && lead.status !== "expanded" && lead.recipients.length > 0;
  return isOfTarget ? `for ${lead.recipients[0]}: ${lastWords(lead)}` : lastWords(lead);
}

export const showStatus = ({ lead }) => showOutcome(lead);

/** Say what has become of the recipients whose status is not the leading one. */
export const describeOthers = ({ others }) =>
  others.length > 0 && `others: ${others.map(it => `${number(it.count)} ${it.status.replace("-", " ")}`).join(", ")}`;

/** Show what has become of some recipients, and any doubt. Mail that is "passed" is at a node that has not told its end. */
export function showOutcome({ status, state, departure, unverified, may_be_lost: mayBeLost }) {
  if (status === "passed") return badge(`${departure || "passed on"}, end unknown`, "warn");
  if (status === "delivered" && mayBeLost) {
    return h("span", { title: "The provider accepted it at a time when it lost canaries." }, badge("may be lost", "warn"));
  }
  const text = state === "expired" ? "expired and bounced" : status.replace("-", " ");
  return unverified ? badge(`${text}, unverified`, "warn") : badge(text, toneOf(status));
}

export const lastWords = outcome => outcome.report || outcome.reply;

/** Name the relays that the leading recipient's mail has passed, and the next hop that it has reached. */
export function describePath({ path, lead }) {
  const end = ["delivered", "complained", "bounced-later", "passed"].includes(lead.status) && lead.next_hop;
  return [...path, end].filter(Boolean).join(" → ");
}

function describeReach({ finished_since: finished, refused_since: refused }) {
  const parts = [finished && `finished mail since ${time(finished)}`, refused && `refusals since ${time(refused)}`];
  return `Covers ${["all queued mail", ...parts].filter(Boolean).join("; ")}`;
}

function describeNothing(query, data) {
  if (data.before) return "Nothing matches so far. Choose Older to search further back.";
  const tags = data.with_tags && ` For mail to that address with a +tag, search for ${data.with_tags}.`;
  const nothing = none("Nothing matches", data.missing) + tags;
  const mayMeanSubject = query.subject || query.q?.split(/\s+/).some(word => word && !word.includes("@"));
  if (!mayMeanSubject || data.keeps_subjects) return nothing;
  return `${nothing} Subjects are not kept, so search by address instead, or ask for queue.history_subjects.`;
}
