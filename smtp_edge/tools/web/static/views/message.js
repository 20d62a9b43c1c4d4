// One message: its envelope, why it waits, and its timeline over all relays.

import { get, redraw } from "../api.js";
import { changeQueue, changeSender } from "../dialogs.js";
import { h } from "../dom.js";
import { count, sentence, size, time } from "../format.js";
import { showPreview } from "../preview.js";
import {
  button, card, deliveryBadge, detail, empty, facts, link, moment, notice, prose, table, toneOf,
} from "../widgets.js";
import { describeOthers, describePath, lastWords, showOutcome, showStatus } from "./search.js";

export const title = "Message";
export const refreshSeconds = () => 4;
export const load = query => get("message", query);

/** The headline of each event, and the word that joins it to the next hop. */
const EVENTS = {
  accepted: ["Accepted"], received: ["Received", "from"], attempt: ["Attempted", "at"], deferred: ["Deferred", "at"],
  passed: ["Passed on", "to"], delivered: ["Delivered", "to"], failed: ["Bounced", "at"], adopted: ["Taken over"],
  "bounced-later": ["Bounced later", "after"], complained: ["Complaint", "reported by"],
  "bounced-later (unverified)": ["Bounced later (unverified)", "after"],
  "complained (unverified)": ["Complaint (unverified)", "after"],
};

export function show({ cluster, query, data, memory }) {
  if (!data) return null;
  const [message] = data.messages;
  if (!message) {
    const reach = data.finished_since && ` Finished mail is remembered since ${time(data.finished_since)}.`;
    return empty(`No node that answered knows the message ${query.id ?? ""}.`, reach);
  }
  return [
    showEnvelope(cluster, message),
    data.waits.map(why => h("div", { key: why.queue_id }, showWait(cluster, why, message, data.waits))),
    !data.waits.length && message.only.length > 0 && message.fates.some(isWaiting) &&
      notice("info", ["Mail of this message waits. ", link("Open it for all recipients", "message", { id: message.id })]),
    cluster.may_read_mail && data.waits.length > 0 && showContent(data.waits[0], memory),
    showOutcomes(message),
    card("Timeline", describePath(message), h("ol.timeline", message.timeline.map(showEvent))),
  ];
}

const isWaiting = ({ status }) => status === "waiting" || status === "held";

/** Name the first recipients of a list, and count the rest. */
function listRecipients({ recipients, recipient_count: total }, most = Infinity) {
  const shown = recipients.slice(0, most);
  return shown.join(", ") + (total > shown.length ? ` and ${count(total - shown.length, "other")}` : "");
}

function showEnvelope(cluster, message) {
  const { first, lead } = message;
  const stop = !cluster.read_only && first.sender.includes("@") &&
    button("Stop this sender", () => changeSender("stop", first.sender));
  const whose = message.others.length > 0 && ` for ${listRecipients(lead, 1)}; ${describeOthers(message)} `;
  return card(first.subject || "Envelope", [showStatus(message), whose, stop], facts([
    ["From", first.sender !== "-" && link(first.sender || "<>", "search", { from: first.sender || "<>" })],
    ["To", listRecipients(first)],
    ["Received", moment(first.received_at)],
    ["Doubt", lead.status === "delivered" && lead.may_be_lost &&
      `${lead.next_hop} accepted it at a time when it lost canaries`],
    ["Client", first.client],
    ["Size", first.size_bytes > 0 && size(first.size_bytes)],
    ["Queue id", message.status !== "refused" && h("code", message.id)],
    ["Message-ID", first.message_id && h("code", first.message_id)],
  ]));
}

/** Explain the waits at one node. If the page was opened for `only` some recipients, its buttons change no others. */
function showWait(cluster, why, { id, only, first }, waits) {
  const waiting = why.deliveries;
  const isHeld = waiting.map(({ delivery }) => delivery.state === "held");
  const actions = [isHeld.includes(false) && ["retry", "hold"], isHeld.includes(true) && "release", "bounce", "remove"];
  const addresses = waiting.flatMap(({ delivery }) => delivery.recipients);
  const selection = { filter: { id: why.queue_id, node: why.node_name }, recipients: only.length ? addresses : [] };
  const total = waiting.reduce((sum, { delivery }) => sum + delivery.recipient_count, 0);
  const whose = why.deliveries_omitted ? " for all" : total > 1 || only.length ? ` for ${count(total, "recipient")}` : "";
  const act = action => action && button(sentence(action) + whose, () => changeQueue(action, selection), { key: action });
  const isOneOfSeveral = waits.some(other => other !== why && other.node_name === why.node_name);
  const part = isOneOfSeveral ? ` for ${listRecipients({ recipients: addresses, recipient_count: total }, 1)}` : "";
  return card(`Why it waits at ${why.node_name}${part}`, !cluster.read_only && actions.flat().map(act),
    waiting.map(({ delivery, answer, next, needs }) => h("div.wait", { key: `${delivery.copy} ${delivery.recipients[0]}` },
      facts([
        ["Reason", [deliveryBadge(delivery), " ", prose(answer)]],
        ["Next", prose(sentence(next))],
        ["For", (waiting.length > 1 || first.recipient_count > total) && listRecipients(delivery)],
      ]),
      needs.length > 0 && table(needs, need => need.hop, [
        ["Next hop", need => need.label || need.hop, "name tight"],
        ["Needs", need => prose(need.need), "text"],
      ]))),
    only.length > 0 && h("footer", "The other recipients are left alone. ", link("Open it for all", "message", { id })),
    why.unlisted > 0 && h("footer", `Not shown: ${count(why.unlisted, "more waiting recipient")}`,
      only.length > 0 && " of your search, whom the buttons leave alone too", "."));
}

/** Offer the content of a waiting message. It is fetched only on request, because each reading is logged. */
function showContent(why, memory) {
  if (memory.preview) return showPreview(memory.preview);
  const read = async () => {
    const outcome = await get("content", { node: why.node_name, id: why.queue_id }).then(
      preview => ({ preview }),
      error => ({ refusal: error.message }));
    Object.assign(memory, outcome);
    redraw();
  };
  return card("Content", ["Each reading is logged.", button("Read the message", read)],
    memory.refusal && h("div.padded", { role: "alert" }, notice("bad", sentence(memory.refusal))));
}

/** List what has become of each group of recipients, unless they all had one fate. */
function showOutcomes({ id, fates, omitted }) {
  const rest = omitted > 0 && [`Not shown: ${count(omitted, "other recipient")}. `, link("Show all", "message", { id })];
  return (fates.length > 1 || rest) && card("Recipients", rest, table(fates, row => String(fates.indexOf(row)), [
    ["To", row => listRecipients(row), "text"],
    ["Status", showOutcome, "tight"],
    ["Node", row => row.node_name],
    ["Last reply", row => h("span.reply", lastWords(row)), "text"],
  ]));
}

function showEvent({ at, node_name: node, event, next_hop: hop, reply, reading, detail: text }) {
  const [headline, joiner = "at"] = EVENTS[event] ?? [sentence(event)];
  return h("li",
    h("div.when", moment(at), detail(node)),
    h("div.what", { class: toneOf(event) },
      h("b", headline), hop && ` ${joiner} ${hop}`,
      reply && h("div.reply", reply),
      detail(reading && sentence(reading)),
      detail(text !== reply && text && prose(text))));
}
