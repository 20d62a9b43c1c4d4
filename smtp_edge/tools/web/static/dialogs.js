// Asks before anything is changed: first what would happen, then the confirmation, then what each node did.

import { call, get, post, refresh } from "./api.js";
import { h, render } from "./dom.js";
import { count, duration, nameRoute, names, number, sentence } from "./format.js";
import { button, notice, prose, table } from "./widgets.js";

const dialog = document.getElementById("dialog");
let asked = null; // identifies the open question, so that a late answer to an earlier one is ignored

export const QUEUE_ACTIONS = {
  retry: { effect: "It is attempted now instead of at its next retry." },
  hold: { effect: "It is not attempted until you release it." },
  release: { effect: "It is attempted now, unless it has another hold." },
  bounce: { effect: "Its senders get a bounce with your reason. There is no undo.", danger: true },
  remove: { effect: "It is deleted, and nobody is told. There is no undo.", danger: true },
};

const SENDER_EFFECTS = {
  stop: "Later mail of this sender is held too, until you resume the sender.",
  resume: "The stop ends, so mail that arrives before you confirm is released too.",
};

const SENDER_MAIL_ACTIONS = {
  remove: {
    method: "RemoveSenderMail",
    done: "removed",
    included: "Mail that a stop or a limit holds before you confirm is included.",
  },
  release: {
    method: "ReleaseSenderMail",
    done: "released",
    included: "Mail that a limit holds before you confirm is included.",
  },
};

const FORECAST_TONES = { critical: "bad", unknown: "info", note: "good" };

const deliveries = value => count(value, "delivery", "deliveries");

/**
 * Change queued mail. `selection` has a `filter`, and may have the `picked` deliveries by node name.
 * An empty filter selects nothing, unless `all` is set. With `recipients`, no others are changed.
 */
export function changeQueue(action, selection, onDone = () => {}) {
  const { effect, danger } = QUEUE_ACTIONS[action];
  const verb = sentence(action);
  ask("Counting …", async () => {
    const plan = await post("count", { action, ...selection });
    const missing = showMissing("Mail on these nodes is not counted, and will not be changed.", plan.missing);
    if (!plan.total) return { question: `There is nothing to ${action}`, content: [showNotes(plan), missing] };
    const whose = plan.recipients > plan.total && count(plan.recipients, "recipient");
    return {
      question: `${verb} ${deliveries(plan.total)}${whose ? ` to ${whose}` : ""}?`,
      content: [h("p", describeScope(selection), " ", effect), showRecipients(plan), showCounts(plan),
        plan.still_held > 0 && h("p", h("b", `${plan.summary}.`)), showNotes(plan), missing,
        h("p.dim", "Mail that arrives after this count is not affected.")],
      verb: whose ? `${verb} for ${whose}` : `${verb} ${number(plan.total)}`,
      danger,
      asksReason: true,
      async act(reason) {
        const change = await post("act", { ticket: plan.ticket, reason });
        if (change.verdict === "done") onDone();
        return {
          question: change.heading,
          content: [showCounts(change), showNotes(change),
            showMissing("These nodes did not confirm the change.", change.missing)],
        };
      },
    };
  });
}

/** Stop or resume a sender on all nodes. `order` is "stop" or "resume". */
export function changeSender(order, name) {
  const verb = sentence(order);
  ask("Counting …", async () => {
    const plan = await post("stop", { order, name, dry_run: true });
    if (order === "resume" && !plan.changed) return { question: prose(plan.summary), content: showNotes(plan) };
    return {
      question: `${verb} ${plan.name} on all nodes?`,
      content: [h("p", h("b", prose(`${sentence(plan.summary)}. `)), SENDER_EFFECTS[order]), showNotes(plan)],
      verb,
      asksReason: true,
      async act(reason) {
        const change = await post("stop", { order, name, reason });
        return { question: prose(change.heading), content: showNotes(change) };
      },
    };
  });
}

/** Remove or release the held mail of a sender. Absent nodes learn of a removal, and keep their mail held. */
export function changeSenderMail(action, name) {
  const { method, done, included } = SENDER_MAIL_ACTIONS[action];
  const { effect, danger } = QUEUE_ACTIONS[action];
  const order = async fields => {
    const { answers, missing } = await call(method, { name, cluster: true, ...fields });
    const nodes = Object.entries(answers).map(([node, answer]) => ({ name: node, count: answer.deliveries }));
    const sum = key => Object.values(answers).reduce((total, answer) => total + answer[key], 0);
    const isShared = Object.values(answers).some(answer => answer.passed_on);
    const fate = isShared ? "stays held, also after a resume, until you remove it again" : `is not ${done}`;
    const content = [
      showCounts({ nodes: nodes.filter(node => node.count) }),
      sum("still_held") > 0 && h("p", `Not ${done}, because of another hold: ${deliveries(sum("still_held"))}.`),
      showMissing(`Mail on these nodes is not counted. It ${fate}.`, missing),
    ];
    return { total: deliveries(sum("deliveries")), content };
  };
  ask("Counting …", async () => {
    const plan = await order({ dry_run: true });
    return {
      question: `${sentence(action)} the held mail of ${name}?`,
      content: [h("p", h("b", `That is ${plan.total} now, with all recipients. `), `${effect} ${included}`), plan.content],
      verb: `${sentence(action)} mail`,
      danger,
      asksReason: true,
      async act(reason) {
        const change = await order({ reason });
        return { question: `${change.total} ${done}`, content: change.content };
      },
    };
  });
}

/** Add an address to the list of those that get no mail, or remove it. `change` is "add" or "remove". */
export function changeSuppression(change, address) {
  const isAdded = change === "add";
  ask("", async () => ({
    question: isAdded ? `Send no more mail to ${address}?` : `Send mail to ${address} again?`,
    content: h("p", isAdded
      ? "Its mail bounces on all nodes, until the entry expires or you remove it."
      : "Mail that has bounced meanwhile is not sent again. The provider may have a list of its own."),
    verb: isAdded ? "Suppress" : "Remove",
    asksReason: isAdded,
    async act(reason) {
      await call(isAdded ? "Suppress" : "Unsuppress", { addresses: [address], reason });
      return { question: isAdded ? `${address} is suppressed` : `${address} gets mail again`, content: [] };
    },
  }));
}

export function drainButton(kind, item, isDraining) {
  const verb = isDraining ? "Use again" : "Drain";
  return button(verb, () => changeDrain(kind, item, isDraining), { "aria-label": `${verb}: ${item.name}` });
}

/** Drain a relay or a smart host after a forecast, or bring it back into use. `kind` is "relay" or "host". */
function changeDrain(kind, { name, is_set_aside: isSetAside }, isDraining) {
  const act = async () => {
    const { answers, missing, missed = missing, later = [], notes = [] } = kind === "relay"
      ? await call(isDraining ? "UndrainNode" : "DrainNode", {}, name)
      : await call(isDraining ? "UndrainHost" : "DrainHost", { host: name });
    const done = Object.keys(answers);
    return {
      question: !done.length ? "No node confirmed the order" : missed.length ? "Only some nodes were changed"
        : isDraining ? `${name} may get mail again` : `${name} is draining`,
      content: [
        kind === "host" && done.length > 0 && h("p", `Done on ${names(done)}.`),
        later.length > 0 && h("p", `Not reached, and told by the other nodes when they reach it: ${names(later)}.`),
        showMissing("These nodes did not confirm the order.", missed),
        showNotes({ notes: notes.map(sentence) }),
      ],
    };
  };
  if (isDraining) {
    const content = isSetAside &&
      notice("warn", "Its canaries have not arrived. If it still delivers nothing, the mail that it gets is lost.");
    return ask("", () => ({ question: `Use ${name} again?`, content, verb: "Use again", act }));
  }
  const effect = kind === "relay"
    ? "It refuses new mail with 421, and hands its waiting mail to other nodes."
    : "The nodes send it no new mail, also those that return or join later. Transactions under way are completed.";
  ask("Computing a forecast …", async () => {
    const forecast = await get("forecast", { down: kind === "host" ? `host:${name}` : name }).then(
      showForecast,
      error => notice("warn", `There is no forecast: ${error.message}`));
    return { question: `Drain ${name}?`, content: [h("p", effect), forecast], verb: "Drain", act };
  });
}

/**
 * Open the dialog with the text `waiting`, and then show the step that `prepare` returns.
 * A step has a `question` and `content`. If it can be confirmed, it has a `verb`, and `act` returns the next step.
 */
export function ask(waiting, prepare) {
  const token = {};
  asked = token;
  const advance = async (question, next, isConfirmed) => {
    showStep({ question, isWaiting: true });
    const step = await Promise.resolve(next()).catch(
      error => ({ question: "That did not work", content: notice("bad", prose(error.message)) }));
    if (asked !== token) return;
    if (isConfirmed && !dialog.open) dialog.showModal(); // closing the dialog does not stop an order
    showStep(step, reason => advance("Working …", () => step.act(reason).finally(refresh), true));
  };
  dialog.showModal();
  advance(waiting, prepare);
}

function showStep({ question, content, verb, danger, asksReason, isWaiting }, onConfirm) {
  const onsubmit = event => {
    event.preventDefault();
    onConfirm(event.target.elements.reason?.value ?? "");
  };
  render(dialog, h("form", { key: question, onsubmit, "aria-busy": isWaiting && "true" },
    h("h2", { id: "question" }, question),
    content,
    asksReason && h("label", "Reason, kept in the history (optional)",
      h("input", { name: "reason", maxlength: 200, autocomplete: "off" })),
    h("div.buttons",
      button(verb ? "Cancel" : "Close", () => dialog.close(), { id: "close" }),
      verb && h("button", { class: danger ? "danger" : "primary" }, verb))));
  document.getElementById("close").focus(); // a second Enter must not confirm what nobody has read
}

function describeScope({ filter, picked, recipients }) {
  const words = {
    id: "of the message", from: "from", to: "to", login: "of the login", client: "of the client", state: "in the state",
    hold: "with the hold", node: "on", class: "of the route",
  };
  const conditions = Object.entries(filter).map(
    ([name, value]) => (name === "older" ? `older than ${duration(value)}` : `${words[name]} ${value}`));
  const scope = picked ? "The mail that you selected" : `All queued mail ${conditions.join(", ")}`;
  return h("b", `${scope.trim()}${recipients?.length ? ", only for the recipients below" : ""}.`);
}

function showRecipients({ examples, recipients }) {
  const more = recipients - examples.length;
  return examples.length > 0 && h("p", `To ${examples.join(", ")}`, more > 0 && ` and ${number(more)} more`, ".");
}

const showNotes = ({ notes }) => notes.map(note => notice("warn", prose(`${note}.`)));

function showCounts({ nodes }) {
  return nodes.length > 0 && table(nodes, node => node.name,
    [["Node", node => node.name], ["Deliveries", node => number(node.count), "number"]]);
}

/** Name the `missing` nodes of an order, after a sentence that says what their absence means. */
export function showMissing(consequence, missing) {
  return missing.length > 0 && notice("warn", consequence,
    missing.map(node => h("div", h("b", node.name), `: ${node.reason}`)));
}

function showForecast({ exits, statements }) {
  return [
    table(exits, row => `${row.route} ${row.name}`, [
      ["Provider", row => row.name],
      ["Route", row => nameRoute(row.route)],
      ["Now", row => `${number(row.now_mps)}/s`, "number"],
      ["After", row => `${number(row.then_mps)}/s`, "number"],
    ], "Clients submit too little mail now for a forecast of rates."),
    statements.map(({ level, text }) => notice(FORECAST_TONES[level], `${sentence(text)}.`)),
  ];
}
