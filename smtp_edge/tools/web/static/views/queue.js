// The waiting mail of all relays, page by page, and the buttons that change it.

import { address, get, go, redraw, refresh } from "../api.js";
import { QUEUE_ACTIONS, changeQueue } from "../dialogs.js";
import { h } from "../dom.js";
import { count, duration, figure, nameRoute, none, number, secondsUntil, sentence } from "../format.js";
import {
  button, card, choiceField, deliveryBadge, detail, envelope, filters, link, meter, notice, readForm, table, tabs,
  textField,
} from "../widgets.js";

export const title = "Queue";
export const refreshSeconds = query => (query.by ? 0 : 4); // counting by age makes a node read its whole queue
export const pageKey = "after";
export const load = query => (query.by ? get("shape", { by: query.by }) : get("queue", query));

const FILTERS = ["from", "to", "login", "client", "state", "hold", "older", "node", "class"];
const GROUPS = { recipient: "Recipient domain", sender: "Sender domain", class: "Route" };
const STATES = [["", "Any"], ["waiting", "Waiting"], ["deferred", "Deferred"], ["due", "Due"], ["held", "Held"]];
const HOLDS = [["", "Any"], ["operator", "An operator"], ["stop", "A stop"], ["limit", "A limit"], ["sink", "A sink"]];
const REPLIES_MAX = 3;
const AGES = [["", "Any"], ["300", "5 minutes"], ["3600", "1 hour"], ["14400", "4 hours"], ["86400", "1 day"]];

export function show(context) {
  const { query, data } = context;
  const groups = Object.entries(GROUPS).map(
    ([by, text]) => [`By ${text.split(" ")[0].toLowerCase()}`, address("queue", { by }), query.by === by]);
  return [
    tabs("Arrangement", [["List", address("queue"), !query.by], ...groups]),
    query.by ? data && showShape(query.by, data) : showList(context),
  ];
}

function showList({ cluster, query, data, memory }) {
  const filter = Object.fromEntries(FILTERS.filter(name => query[name]).map(name => [name, query[name]]));
  const isFiltered = Object.keys(filter).length > 0;
  memory.picks ??= new Map();
  const choices = values => [["", "Any"], ...values.map(value => [value, nameRoute(value)])];
  const { waiting, held } = cluster.totals;
  const totals = `${figure(waiting)} waiting and ${figure(held)} held in the cluster`;
  return [
    h("div", { oninput: event => noteTyping(memory, event.target.form) }, filters("queue", "Filter",
      textField(query, "from", "Sender", "address or domain", "wide"),
      textField(query, "to", "Recipient", "address or domain", "wide"),
      textField(query, "login", "Login", "user"),
      textField(query, "client", "Client", "IP address"),
      choiceField(query, "state", "State", STATES),
      choiceField(query, "hold", "Held by", HOLDS),
      choiceField(query, "older", "Older than", AGES),
      choiceField(query, "node", "Node", choices(cluster.relays.filter(item => item.listed).map(item => item.name))),
      choiceField(query, "class", "Route", choices(cluster.classes)))),
    data?.damaged.map(item => notice("bad", `${item.queue_id} on ${item.node} is damaged: ${item.reason}. `,
      link("What to do", "message", { id: item.queue_id }))),
    data && card(isFiltered ? "Matching mail" : "All queued mail",
      !cluster.read_only && (data.rows.length > 0 || memory.picks.size > 0) && showActions(filter, memory),
      table(data.rows, keyOf, [
        !cluster.read_only && [showPick(data.rows, memory, "Select this page"),
          row => showPick([row], memory, `Select the message to ${row.recipients[0]}`), "pick tight"],
        ["To", row => showRecipients(row, filter), "address"],
        ["State", row => [deliveryBadge(row), detail(describeNext(row))], "tight"],
        ["Why it waits", showReasons, "text"],
        ["Node", row => row.node, "tight"],
        ["Age", row => duration(-secondsUntil(row.received_at)), "number"],
      ], none(isFiltered ? "No queued mail matches" : "No mail is queued", data.missing)),
      h("footer", h("span", totals), query.after && link("First page", "queue", filter),
        data.after && link("Next page", "queue", { ...filter, after: data.after }))),
  ];
}

const keyOf = row => `${row.node} ${row.queue_id} ${row.copy}`;

const countSelected = row => row.recipient_count - row.unselected_count;

/** Remember a filter that is typed but not submitted, so that no button ignores it. */
function noteTyping(memory, form) {
  memory.form = form;
  memory.isAll = false;
  redraw();
}

/** Show the recipients that the filter selects. An action leaves the others alone. */
function showRecipients(row, filter) {
  const others = row.unselected_count;
  return [envelope(row.queue_id, { ...row, recipient_count: countSelected(row) }, { to: others > 0 && filter.to }),
    detail(others > 0 && `not selected: ${count(others, "other recipient")}`)];
}

/** Show why a delivery waits: its holds, or each different reply with the first recipient who got it. */
function showReasons(row) {
  if (row.state === "held") return [sentence(row.reason || "it is held until it is released")];
  if (!row.own_replies.length) return showReason(row);
  const shown = row.own_replies.slice(0, REPLIES_MAX);
  const further = row.own_replies.length - shown.length;
  return [
    shown.map(own => h("div",
      h("b", own.recipients[0], own.recipient_count > 1 && ` and ${number(own.recipient_count - 1)} more`, ": "),
      showReason({ ...row, ...own }))),
    detail(further > 0 && count(further, "further reply", "further replies")),
  ];
}

function showReason({ state, cause, reason, last_reply: reply, about, attempts, blocked }) {
  const text = cause || (state === "deferred" && !blocked && reply) || reason;
  const reading = about && about !== "unknown" && `the last reply was about the ${about}`;
  const notes = [attempts > 0 && count(attempts, "attempt"), reading];
  return [text || "It waits for its turn.", detail(notes.filter(Boolean).join("; "))];
}

/** Say when a delivery is tried. One with a `cause` waits for a host, and does not wait for its time if that returns. */
function describeNext({ state, next_attempt_at: at, blocked, cause, about }) {
  if (state !== "deferred" || !at || blocked) return false;
  if (secondsUntil(at) < 1) return "due now";
  const wait = duration(secondsUntil(at));
  return cause && !["recipient", "content", "size"].includes(about) ? `retry when a host recovers, or in ${wait}` : `retry in ${wait}`;
}

/** Show a box that selects `rows`. `memory.picks` holds the ticked deliveries, so a refresh or a new page keeps them. */
function showPick(rows, memory, label) {
  const { picks, isAll } = memory;
  const onchange = event => {
    for (const row of rows) event.target.checked ? picks.set(keyOf(row), row) : picks.delete(keyOf(row));
    redraw();
  };
  const checked = isAll || rows.every(row => picks.has(keyOf(row)));
  return h("input", { type: "checkbox", "aria-label": label, checked, disabled: isAll, onchange });
}

/** Show the buttons, each of which names its mail: the ticked deliveries, all that match a filter, or all mail. */
function showActions(filter, memory) {
  const { picks } = memory;
  const select = isAll => {
    picks.clear();
    memory.isAll = isAll;
    redraw();
  };
  const clear = () => select(false);
  const offer = (scope, act) =>
    Object.keys(QUEUE_ACTIONS).map(action => button(`${sentence(action)} ${scope}`, () => act(action), { key: scope + action }));
  if (picks.size) {
    const picked = Object.create(null);
    for (const row of picks.values()) picked[row.node] = [...(picked[row.node] ?? []), `${row.queue_id}.${row.copy}`];
    const recipients = picks.values().reduce((sum, row) => sum + countSelected(row), 0);
    const whose = recipients > picks.size ? ` (${count(recipients, "recipient")})` : "";
    return [button("Clear selection", clear),
      offer(`${number(picks.size)} selected${whose}`, action => changeQueue(action, { filter, picked }, clear))];
  }
  const typed = memory.form ? readForm(memory.form) : filter;
  if (Object.keys(typed).length) {
    return offer("all that match", action => {
      go("queue", typed);
      changeQueue(action, { filter: typed });
    });
  }
  if (Object.keys(filter).length) return h("span.dim", "The filter was emptied. Submit it, or tick some mail.");
  if (!memory.isAll) return [h("span.dim", "Tick mail to change it, or filter it."), button("Select all mail", () => select(true))];
  return [button("Clear selection", clear), offer("all mail", action => changeQueue(action, { filter, all: true }, clear))];
}

function showShape(by, { bounds_s: bounds, rows, missing }) {
  const filter = name => (by === "class" ? { class: name } : by === "sender" ? { from: name } : { to: name });
  const used = Math.max(0, ...rows.map(row => row.counts.findLastIndex(Boolean) + 1));
  const ages = [...bounds.map(bound => `Up to ${duration(bound)}`), "Older"].slice(0, used);
  return card("Queued mail by age", button("Count again", refresh), table(rows, row => row.name, [
    [GROUPS[by], row => link(row.name, "queue", filter(row.name)), "name text"],
    ["Deliveries", row => meter(row.total / rows[0].total, number(row.total))],
    ...ages.map((age, index) => [age, row => row.counts[index] > 0 && number(row.counts[index]), "number"]),
  ], none("No mail is queued", missing)));
}
