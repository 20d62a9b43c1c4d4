// Runs the console: shows the view that the address names, and keeps it up to date.
//
// A view is a module in views/ that exports:
//   title                  its heading
//   show(context)          returns its content; `context` has `cluster`, `query`, `data` and `memory`
//   load(query)            optional: fetches `data`, whose `missing` lists the nodes that did not answer,
//                          and whose `gaps` lists the history that is lost
//   refreshSeconds(query)  optional: how often `load` is repeated; 0 means never
//   watch(context)         optional: returns a text from `cluster`; when that changes, `load` is repeated
//   pageKey                optional: the parameter of the query that only turns the page
// `cluster` is the latest state that the server has sent. `memory` is the view's own, until the address changes
// in more than its page.

import { SILENT, address, go } from "./api.js";
import { h, render } from "./dom.js";
import { LEVEL_TONES, listProblems, showFindings, showWorst } from "./findings.js";
import { names, number, time } from "./format.js";
import { loadSandbox } from "./sandbox.js";
import * as charts from "./views/charts.js";
import * as day from "./views/day.js";
import * as mail from "./views/mail.js";
import * as message from "./views/message.js";
import * as nodes from "./views/nodes.js";
import * as outages from "./views/outages.js";
import * as overview from "./views/overview.js";
import * as provider from "./views/provider.js";
import * as providers from "./views/providers.js";
import * as queue from "./views/queue.js";
import * as routes from "./views/routes.js";
import * as search from "./views/search.js";
import * as senders from "./views/senders.js";
import * as suppressed from "./views/suppressed.js";
import { badge, button, empty, notice, prose } from "./widgets.js";

const MENU = { overview, mail, outages, search, queue, senders, suppressed, charts, day, routes, providers, nodes };
const VIEWS = new Map(Object.entries({ ...MENU, message, provider, limits: providers })); // bookmarks may name `limits`
const SILENCE_SECONDS = 30; // a poll takes longer than 10 seconds if a node hangs
const RECONNECT_SECONDS = 10;
const [top, menu, main] = ["top", "menu", "view"].map(id => document.getElementById(id));

let cluster = null;
let trouble = ""; // why `cluster` is not current
let silence = null; // the timer that notices when the server stops sending
let visit = null; // the open view, with its query and data

function open() {
  const [, name, queryText] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/s);
  const before = visit;
  clearTimeout(before?.timer);
  visit = { name: VIEWS.has(name) ? name : "overview", memory: {}, loads: 0 };
  visit.view = VIEWS.get(visit.name);
  visit.query = Object.fromEntries(new URLSearchParams(queryText));
  if (before && omitPage(before) === omitPage(visit)) visit.memory = before.memory;
  visit.refreshSeconds = visit.view.refreshSeconds?.(visit.query) ?? 0;
  endPause();
  load();
  for (const form of main.querySelectorAll("form")) form.reset(); // shows the query, also after "back"
  if (before && before.name !== visit.name) {
    main.focus();
    scrollTo(0, 0);
  }
}

const omitPage = ({ name, view, query }) => address(name, { ...query, [view.pageKey]: "" });

/** Load the data of the open view. An answer is dropped if a later request has been made meanwhile. */
async function load() {
  const loading = visit;
  const turn = ++loading.loads;
  clearTimeout(loading.timer);
  draw();
  if (!loading.view.load) return;
  const began = performance.now();
  const outcome = await loading.view.load(loading.query).then(
    data => ({ data, error: "" }),
    error => ({ error: error.message }));
  if (loading !== visit || turn !== loading.loads) return;
  Object.assign(loading, outcome);
  draw();
  if (!loading.refreshSeconds) return;
  // A view that is costly for the nodes is loaded less often, so that watching does not slow the mail down.
  const pause = Math.max(1000 * loading.refreshSeconds, Math.min(5 * (performance.now() - began), 15_000));
  loading.timer = setTimeout(loadIfVisible, pause);
}

function loadIfVisible() {
  if (!document.hidden && visit.refreshSeconds) load();
}

/** Return true while text in the view is selected. The view then stands still, so that the text can be copied. */
function isPaused() {
  return !getSelection().isCollapsed && main.contains(getSelection().anchorNode);
}

/** Drop the selection of text, because the operator has done something whose result must be shown. */
function endPause() {
  if (isPaused()) getSelection().empty();
}

function draw() {
  const { name, view } = visit;
  const findings = cluster && listProblems(cluster).length;
  document.title = `${findings ? `(${findings}) ` : ""}${view.title} · ${cluster?.cluster ?? "smtpmesh"}`;
  render(top, showTop());
  render(menu, Object.keys(MENU).map(showMenuItem));
  main.classList.toggle("stale", Boolean(trouble));
  if (!isPaused()) render(main, h("div.view", { key: name }, h("h1", view.title), showView()));
}

function showView() {
  const { view, data, error } = visit;
  const isLoading = !trouble && (!cluster || (view.load && data === undefined && !error));
  return [
    cluster && !trouble && (view === overview ? showFindings : showWorst)(cluster),
    h("div.notices", { role: "status" },
      trouble && notice("bad", h("b", "This view is out of date: "), prose(trouble)),
      view !== mail && showMissing([...(cluster?.missing ?? []), ...(data?.missing ?? [])]),
      showGaps(data?.gaps ?? []),
      error && error !== trouble && notice("bad", h("b", "This cannot be shown: "), prose(error))),
    cluster && view.show({ ...visit, cluster }),
    isLoading && empty("Asking the nodes …"),
  ];
}

function showMissing(missing) {
  const reasons = new Map(missing.map(node => [node.name, node.reason]));
  if (!reasons.size) return null;
  const byReason = Map.groupBy(reasons.keys(), name => reasons.get(name));
  const isShown = reason => visit.view === overview && cluster?.findings.some(it => it.reason.includes(reason));
  return notice("warn", h("b", "This view is incomplete."), [...byReason].map(([reason, nodes]) =>
    h("div", { key: reason }, h("b", names(nodes) || "A node"), nodes.length > 1 ? " are missing" : " is missing",
      isShown(reason) ? "." : [": ", prose(reason)])));
}

function showGaps(gaps) {
  if (!gaps.length) return null;
  return notice("warn", h("b", "Some history is missing."), gaps.map(({ node, since, until }) =>
    h("div", { key: node }, "The mail of ", h("b", node),
      ` from ${time(since)} to ${time(until)} is not shown: that node was stopped, lost or replaced.`)));
}

function showTop() {
  const onsubmit = event => {
    event.preventDefault();
    go("search", { q: event.target.q.value.trim() });
    event.target.reset();
  };
  const state = trouble ? badge("offline", "bad") : isPaused() ? badge("paused", "dim") : badge("live", "good");
  const hint = isPaused() ? "Text is selected, so the view stands still."
    : cluster && `As of ${time(cluster.at)}`;
  return [
    button("Skip to the view", () => main.focus(), { class: "skip" }),
    h("a.brand", { href: address("overview") },
      h("img", { src: "icon.svg", alt: "" }), h("b", "smtpmesh"),
      h("span.dim", cluster && `cluster ${cluster.cluster}`)),
    h("form", { role: "search", onsubmit },
      h("input", { id: "find", name: "q", "aria-label": "Find mail", autocomplete: "off", autocapitalize: "off",
        placeholder: "Find mail by address, domain or id" }),
      h("kbd", { "aria-hidden": "true" }, "/")),
    h("div.state", { title: hint }, cluster?.user && h("span.dim", cluster.user),
      cluster?.read_only && badge("read-only", "info"), state),
  ];
}

function showMenuItem(name) {
  if (name === "mail" && !cluster?.is_sandbox) return null;
  const counts = cluster && {
    overview: [listProblems(cluster).length, LEVEL_TONES[cluster.findings[0]?.level]],
    queue: [cluster.totals.waiting.value + cluster.totals.held.value, "dim"],
    nodes: [cluster.missing.length, "bad"],
  };
  const [value, tone] = counts?.[name] ?? [];
  return h("a", { href: address(name), "aria-current": name === visit.name && "page" },
    MENU[name].title, value > 0 && h("span.count", { class: tone }, number(value)));
}

function focusSearch(event) {
  if (event.key !== "/" || event.target.closest("input:not([type=checkbox]), select, dialog[open]")) return;
  event.preventDefault();
  document.getElementById("find").focus();
}

function takeState(event) {
  const state = JSON.parse(event.data);
  const missingBefore = cluster?.missing.length;
  const watchedBefore = readWatched();
  if (state.relays) cluster = state;
  if (watchedBefore && watchedBefore !== readWatched()) loadIfVisible();
  if (cluster?.missing.length < missingBefore) loadIfVisible(); // the view's data still lacks a node that is back
  if (state.is_sandbox) loadSandbox().then(draw);
  trouble = state.error;
  clearTimeout(silence);
  silence = setTimeout(noteSilence, 1000 * SILENCE_SECONDS);
  draw();
}

const readWatched = () => cluster && visit.view.watch?.({ ...visit, cluster });

/** Take all data off the page if the server no longer admits this user. */
async function checkLogin() {
  const response = await fetch("icon.svg", { cache: "no-store" }).catch(() => null);
  if (![401, 403].includes(response?.status)) return;
  cluster = null;
  visit.data = undefined;
  endPause();
  draw();
}

function noteSilence() {
  trouble = SILENT;
  draw();
}

/** Receive the cluster's state. A browser gives up after an error page, such as a proxy's while the server restarts. */
function listen() {
  const events = new EventSource("events");
  events.onmessage = takeState;
  events.onerror = () => {
    noteSilence();
    checkLogin();
    if (events.readyState === EventSource.CLOSED) setTimeout(listen, 1000 * RECONNECT_SECONDS);
  };
}

listen();
addEventListener("hashchange", open);
addEventListener("refresh", endPause);
addEventListener("refresh", load);
addEventListener("redraw", endPause);
addEventListener("redraw", draw);
addEventListener("keydown", focusSearch);
document.addEventListener("visibilitychange", loadIfVisible);
open();
