// The parts from which the views are built. A tone is "good", "warn", "bad", "refusal", "info" or "dim".

import { address, go } from "./api.js";
import { h } from "./dom.js";
import { number, percent, time, toDate } from "./format.js";

const TONES = {
  good: ["up", "delivered", "relayed", "released"],
  warn: ["deferred", "suspect", "half-open", "late", "out-of-quota", "attempt", "complained"],
  bad: [
    "down", "refusing", "hanging", "set-aside", "bounced", "bounced-later", "failed", "expired", "damaged", "removed",
    "no-path",
  ],
  refusal: ["refused"],
  info: ["held", "due", "waiting", "being sent", "accepted", "received", "passed", "draining", "standby"],
};

const TIMESTAMP = /\b\d{4}-\d\d-\d\dT[\d:.]+(Z|\+00:00)/g;

export const toneOf = state => Object.keys(TONES).find(tone => TONES[tone].includes(state)) ?? "dim";

export const badge = (text, tone = toneOf(text)) => h("span.badge", { class: tone }, text);

/**
 * Show the state of a queued delivery. The queue's internal states of mail that waits for its turn all mean "due".
 * Mail that was taken over or exported is stored as "failed", and its stage says what really happened.
 */
export function deliveryBadge({ state, stage, blocked }) {
  if (blocked) return badge("blocked", "bad");
  if (state === "failed" && stage) return badge(stage, "info");
  return badge(stage === "attempted" ? "being sent" : ["queued", "claimed"].includes(state) ? "due" : state);
}

export const link = (text, view, query) => h("a", { href: address(view, query) }, text);

export const providerLink = name => link(name === "mx" ? "MX hosts" : name, "provider", { name });

/** Show the state of a node or provider, with its cause below. */
export const showStatus = ({ status }) => [badge(status.text, status.tone), detail(status.detail)];

export const button = (text, onclick, attributes) => h("button", { type: "button", onclick, ...attributes }, text);

export const empty = (...text) => h("p.empty", text);

/** Show a second, quieter line in a table cell. */
export const detail = text => (text ? h("div.detail", text) : null);

export const moment = at => h("time", { title: toDate(at).toString() }, time(at));

export const notice = (tone, ...content) => h("div.notice", { class: tone }, content);

/** Show a text of the command line, in which commands and keys stand between backticks, and times are in UTC. */
export const prose = text =>
  text.split(/`([^`]*)`/).map((part, index) => (index % 2 ? h("code", part) : part.replace(TIMESTAMP, showTime)));

const showTime = stamp => (Number.isNaN(Date.parse(stamp)) ? stamp : time(stamp));

/**
 * Show a recipient as a link to its message, with the sender below. The sender "-" means refused before MAIL.
 * `search` has the words by which the message was found.
 */
export function envelope(id, { sender, recipients: list, recipient_count: total }, search = {}) {
  const to = list.length ? [list[0], total > 1 && h("span.dim", ` and ${number(total - 1)} more`)] : "(no recipient)";
  return [link(to, "message", { id, ...search }), detail(sender !== "-" && `from ${sender || "<>"}`)];
}

/** Show a titled box. `aside` goes to the right of the title. */
export function card(title, aside, ...content) {
  return h("section.card", { "aria-label": title }, h("header", h("h2", title), h("div.aside", aside)), content);
}

/** Show one large figure. With `href` it is a link. */
export function tile(title, value, note, href) {
  return h(href ? "a.tile" : "div.tile", { href }, h("span.dim", title), h("b", value), h("span.detail", note));
}

/** Show a bar that is filled to `share`, from 0 to 1, followed by a text. */
export function meter(share, text = percent(share), tone = "info") {
  const bar = h("svg", { "aria-hidden": "true" },
    h("rect.track", { width: "100%", height: "100%" }),
    h("rect", { class: tone, width: `${100 * Math.min(1, share)}%`, height: "100%" }));
  return h("span.meter", bar, h("span", text));
}

/** Show how much of a limit is used. */
export function usage(used, most) {
  const tone = used >= most ? "bad" : used >= 0.8 * most ? "warn" : "good";
  return meter(used / most, `${number(used)} of ${number(most)}`, tone);
}

/** Show pairs of a name and a value. Pairs without a value are left out. */
export function facts(pairs) {
  return h("dl", pairs.map(([name, value]) => (value ? h("div", h("dt", name), h("dd", value)) : null)));
}

/**
 * Show a table, or the text `none` if there are no rows. Each column is [title, cell(row), classes].
 * `keyOf(row)` must be unique. On a narrow screen each row becomes a block, and each cell shows its column's title.
 */
export function table(rows, keyOf, columns, none = "") {
  if (!rows.length) return empty(none);
  const shown = columns.filter(Boolean);
  const cells = row => shown.map(([title, cell, classes]) => {
    const content = cell(row);
    const isEmpty = content === "" || content === null || content === false;
    return h("td", { class: classes, "data-title": title.tag ? null : title }, !isEmpty && h("div", content));
  });
  return h("div.scroll", h("table",
    h("thead", h("tr", shown.map(([title, , classes]) => h("th", { class: classes, scope: "col" }, title)))),
    h("tbody", rows.map(row => h("tr", { key: keyOf(row) }, cells(row))))));
}

/** Show a form whose fields become the query of `view`. */
export function filters(view, submit, ...fields) {
  const onsubmit = event => {
    event.preventDefault();
    go(view, readForm(event.target));
  };
  return h("form.filters", { onsubmit }, fields, h("button.primary", submit));
}

/** Return the fields of a form that are not empty, by their names. */
export const readForm = form => Object.fromEntries(
  [...new FormData(form)].map(([name, value]) => [name, value.trim()]).filter(([, value]) => value));

export function textField(query, name, title, placeholder, classes) {
  const attributes = { name, placeholder, value: query[name], autocomplete: "off", spellcheck: "false" };
  return h("label", { class: classes }, title, h("input", { ...attributes, autocapitalize: "off" }));
}

/** Show a choice among `options`, each of which is [value, text]. */
export function choiceField(query, name, title, options) {
  const chosen = query[name] ?? "";
  const all = options.some(([value]) => value === chosen) ? options : [...options, [chosen, chosen]];
  return h("label", title, h("select", { name },
    all.map(([value, text]) => h("option", { key: value, value, selected: value === chosen }, text))));
}

/** Show links that switch between variants of a view. Each is [text, href, isCurrent]. */
export function tabs(label, items) {
  return h("nav.tabs", { "aria-label": label },
    items.map(([text, href, isCurrent]) => h("a", { key: href, href, "aria-current": isCurrent && "true" }, text)));
}

/** Show the tabs that choose how far a view looks back. `automatic` names the tab of a view that can choose by itself. */
export function rangeTabs(view, query, automatic = "") {
  const current = query.range ?? (automatic ? "" : "day");
  const tab = (text, range) => [text, address(view, { ...query, range }), range === current];
  const ranges = ["hour", "day", "week"].map(range => tab(`Last ${range}`, range));
  return tabs("Range", automatic ? [tab(automatic, ""), ...ranges] : ranges);
}
