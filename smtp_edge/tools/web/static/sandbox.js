// The buttons of a sandbox's console, which send mail, and break and mend providers and links.

import { SILENT, redraw } from "./api.js";
import { h } from "./dom.js";
import { button, card, notice } from "./widgets.js";

const PAUSE_SECONDS = 0.3; // between two messages to each node
const SENDING_SECONDS = 300; // a forgotten page must not fill the sandbox's memory

const choice = { to: "ann@example.org", provider: "", node: "" };
let info = null; // the last answer to the call `info`
let sending = null; // stands for the running stream of mail
let isBusy = false;
let trouble = "";

/** Make a call of the sandbox. Throws an Error whose message is meant for the visitor. */
async function call(command, fields = {}) {
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(fields) };
  const answer = await fetch(`sandbox/${command}`, options).then(it => it.json()).catch(() => ({ error: SILENT }));
  if (answer.error) throw new Error(answer.error);
  return answer;
}

/** Read which faults there are, since commands and tests change them too. */
export async function loadSandbox() {
  info = await call("info").catch(() => info);
}

async function play(command, fields) {
  if (isBusy) return;
  isBusy = true;
  redraw();
  trouble = await call(command, fields).then(() => "", error => error.message);
  await loadSandbox();
  isBusy = false;
  redraw();
}

async function sendMail() {
  const stream = { endsAt: performance.now() + 1000 * SENDING_SECONDS, to: choice.to.trim() };
  sending = stream;
  trouble = "";
  redraw();
  while (sending === stream) {
    const error = await sendToEachNode(stream.to);
    const isOver = error || performance.now() > stream.endsAt;
    if (isOver && sending === stream) stopMail(error);
    await new Promise(resolve => setTimeout(resolve, 1000 * PAUSE_SECONDS));
  }
}

/** Return the text of an error if no node takes its message. */
async function sendToEachNode(to) {
  const results = await Promise.allSettled(info.nodes.map(node => call("send", { to, node: node.name })));
  return results.every(result => result.reason) ? results[0].reason.message : "";
}

function stopMail(reason = "") {
  sending = null;
  trouble = reason;
  redraw();
}

function reset() {
  stopMail();
  play("reset");
}

function showChoice(title, key, names, chosen) {
  const onchange = event => {
    choice[key] = event.target.value;
    redraw();
  };
  return h("label", title, h("select", { onchange },
    names.map(name => h("option", { key: name, selected: name === chosen }, name))));
}

export function showSandbox() {
  if (!info) return null;
  const nodes = info.nodes.map(it => it.name);
  const node = choice.node || nodes.at(-1);
  const provider = choice.provider || info.providers[0];
  const link = { target: node, provider };
  const oninput = event => {
    choice.to = event.target.value;
  };
  return card("Sandbox", [isBusy ? "One moment …" : "No mail leaves this machine. Reset also empties Outages and Charts.", button("Reset", reset)],
    h("div.filters.padded",
      h("label.wide", "Recipient", h("input", { value: choice.to, oninput, disabled: Boolean(sending) })),
      sending ? button("Stop mail", () => stopMail()) : button("Send mail", sendMail, { class: "primary" }),
      showChoice("Provider", "provider", info.providers, provider),
      info.broken.includes(provider)
        ? button("Mend provider", () => play("recover", { target: provider }))
        : button("Break provider", () => play("kill", { target: provider })),
      showChoice("Its link from", "node", nodes, node),
      info.blocked[provider].includes(node)
        ? button("Mend link", () => play("unblock", link))
        : button("Break link", () => play("block", link))),
    trouble && h("div.padded", { role: "alert" }, notice("bad", trouble)));
}
