// Ten tests that share one sandbox and one recipient, in the order of $ORDER. test_sandbox_http.py runs them.
// With $WITHOUT_SECOND, only the failover tests run, and they do not check which provider takes the mail.

import assert from "node:assert/strict";
import test, { after, beforeEach } from "node:test";
import nodemailer from "nodemailer";

const { CONTROL, ORDER, WITHOUT_SECOND } = process.env;
const durations = {};

async function sandbox(command, fields = {}) {
  const began = performance.now();
  const headers = { "Content-Type": "application/json" };
  const response = await fetch(`${CONTROL}/${command}`, { method: "POST", headers, body: JSON.stringify(fields) });
  const answer = await response.json();
  durations[command] = [...(durations[command] ?? []), Math.round(performance.now() - began)];
  if (!response.ok) throw new Error(answer.error);
  return answer;
}

async function send() {
  const { host, port } = (await sandbox("info")).listeners.smtp;
  const mailer = nodemailer.createTransport({ host, port, auth: { user: "shop", pass: "any" } });
  await mailer.sendMail({ from: "shop@example.org", to: "ann@example.org", text: "4711" });
}

async function expectWay(node, provider) {
  await send();
  const mail = await sandbox("wait-for", { timeout_s: WITHOUT_SECOND ? 10 : 90 });
  if (!WITHOUT_SECOND) assert.deepEqual([mail.node, mail.provider, mail.unmet_faults], [node ?? mail.node, provider, []]);
}

const failover = (command, fields) => async () => {
  await sandbox(command, { target: "main", ...fields });
  await expectWay(null, "second"); // mx2 may try its own link to main first
};

const TESTS = Object.entries({
  "failover from a dead provider": failover("kill"),
  "failover from a hang": failover("hang"),
  "failover from a paused account": failover("answer", { reply: "554 5.7.1 Sending paused for this account", at: "mail" }),
  "failover from errors": failover("degrade", { error_rate: 1 }),
  async "a detour around a broken link"() {
    await sandbox("block", { target: "mx1", provider: "main" });
    await expectWay("mx2", "main");
  },
  async "a dead node"() {
    await sandbox("kill", { target: "mx1" });
    const [dead] = (await sandbox("info")).nodes;
    await assert.rejects(nodemailer.createTransport(dead.listeners.smtp).verify());
    await expectWay("mx2", "main");
  },
  async "no fault, and mail that nobody reads"() {
    await sandbox("send", { to: "ann@example.org" });
    await expectWay("mx1", "main");
  },
  async "mail that stays in the queue"() {
    await sandbox("kill", { target: "main" });
    await sandbox("kill", { target: "second" });
    await send();
    await assert.rejects(sandbox("wait-for", { timeout_s: 1 }), /no further mail/);
  },
  async "a provider that recovers"() {
    await sandbox("kill", { target: "main" });
    await sandbox("kill", { target: "second" });
    await send();
    await sandbox("recover", { target: "main" });
    assert.equal((await sandbox("wait-for", { timeout_s: 90 })).provider, "main");
  },
  async "nothing is left of other tests"() {
    await assert.rejects(sandbox("wait-for", { timeout_s: 1 }), /No mail waits at any node/);
    assert.deepEqual(await sandbox("mail"), { mail: [] });
  },
});

beforeEach(() => sandbox("reset"));
after(() => console.log("milliseconds", JSON.stringify(durations)));
for (const [name, run] of JSON.parse(ORDER).map(number => TESTS[number])) {
  if (!WITHOUT_SECOND || name.startsWith("failover")) test(name, run);
}
