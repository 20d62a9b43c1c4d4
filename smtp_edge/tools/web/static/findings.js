// Shows the findings of the cluster, the worst first. Each names its cause, and unfolds to say what to do.

import { h } from "./dom.js";
import { count, duration, nameRoute, names, secondsUntil, sentence } from "./format.js";
import { badge, detail, link, moment, notice, prose } from "./widgets.js";

export const LEVEL_TONES = { critical: "bad", warning: "warn", unknown: "dim", note: "info" };
const GROUPS_MAX = 4; // further findings are folded, so that dead domains do not push the map off the screen
const FAILOVERS = ["exit-down", "exit-refusing", "link-down"]; // these are warnings only while their routes have another way out

export const listProblems = ({ findings }) => findings.filter(finding => finding.level !== "note");

/** Show all findings and backlogs. Mail without a way out comes first, with its causes below it. */
export function showFindings(cluster) {
  const { findings, stops, backlogs, missing } = cluster;
  const others = findings.filter(finding => !finding.routes.length);
  return h("section.findings", { "aria-label": "Findings" },
    !listProblems(cluster).length && !missing.length && notice("good", h("b", "Healthy. "), "Nothing needs attention."),
    fold([
      ...stops.map(stop => showStop(stop, findings)),
      ...groupAlike(others).map(group => showGroup(group, describeEffects(group[0], stops))),
    ]),
    backlogs.map(({ route, text }) => notice("info", h("b", `Backlog of the route ${nameRoute(route)}: `), `${text}.`)));
}

/** Name the critical findings in one banner, for the views that do not list the findings. */
export function showWorst({ findings, stops }) {
  const critical = findings.filter(finding => finding.level === "critical");
  if (!critical.length) return null;
  const effects = stops.slice(0, GROUPS_MAX).map(describeStop).join(" ") || describeWaiting(critical[0].waiting);
  const causes = [...Map.groupBy(critical, finding => finding.cause).values()].map(nameCause);
  return notice("bad", h("b", `${causes.join(". ")}. `), `${effects} `, link("Details", "overview"));
}

/** Group the findings that differ only in their subjects and reasons. */
const groupAlike = findings =>
  [...Map.groupBy(findings, it => JSON.stringify([it.cause, it.level, it.nodes, it.waiting])).values()];

function fold(banners) {
  const folded = banners.slice(GROUPS_MAX);
  return [
    banners.slice(0, GROUPS_MAX),
    folded.length > 0 && h("details", h("summary", `${folded.length} more`), h("div.findings", folded)),
  ];
}

function showStop(stop, findings) {
  const causes = findings.filter(({ cause, subject }) => stop.causes.includes(`${cause}:${subject}`));
  return h("div.notice.stop.bad", { key: stop.causes[0] },
    h("div", h("b", describeStop(stop)),
      " Mail stays in the queue, and leaves by itself when a provider takes it again. Open a cause to see what to do."),
    fold(causes.map(finding => showGroup([finding], ""))));
}

function nameCause(group) {
  const subjects = names(group.map(finding => finding.subject).filter(Boolean));
  const [{ cause, level }] = group;
  const nodes = [...new Set(group.flatMap(finding => finding.nodes))];
  if (cause === "link-down" && nodes.length) return `Link down: from ${names(nodes)} to ${subjects}`;
  if (cause === "quota" && level === "critical") return `Provider out of quota: ${subjects}`;
  return `${sentence(cause.replace(/^exit-/, "provider-").replaceAll("-", " "))}${subjects && `: ${subjects}`}`;
}

/** Return a reason without a beginning that repeats its heading, as "unreachable: c" does "Node unreachable: c". */
function previewReason({ cause, subject, reason }) {
  const repeated = `${cause.split("-").at(-1)}: ${subject}`;
  const isRepeated = `${reason} `.startsWith(`${repeated} `); // "unreachable: c-1" names a worker
  return (isRepeated ? reason.slice(repeated.length).trim() : reason).replaceAll("`", "");
}

function showGroup(group, effects) {
  const [{ cause, subject, level, nodes, help }] = group;
  const key = `${cause} ${subject}`;
  const links = new Map(group.flatMap(finding => finding.links).map(it => [it.text, link(it.text, it.view, it.query)]));
  if (level === "note") {
    const [{ reporters }] = group;
    const text = `${reporters && `${reporters}: `}${group.map(finding => finding.reason).join("; ")}`;
    return h("div.notice.note.info", { key, title: text },
      badge(level, "info"), h("span", prose(text)), [...links.values()]);
  }
  const since = group.map(finding => finding.since).filter(Boolean).sort()[0];
  return h("details.notice.finding", { key, class: LEVEL_TONES[level] },
    h("summary", h("h2", nameCause(group)),
      h("span.gist", h("b", effects), " ", h("span.preview", previewReason(group[0]))),
      badge(level, LEVEL_TONES[level])),
    group.map(finding => h("div", prose(finding.reason))),
    [...new Set(group.flatMap(finding => finding.advice))].map(hint => h("div", prose(hint))),
    detail([
      since && ["Reported since ", moment(since), ` (${duration(-secondsUntil(since))}). `],
      nodes.some(node => node !== subject) && `Seen by ${names(nodes)}.`,
    ]),
    links.size > 0 && h("div.links", [...links.values()]),
    help && h("p", h("b", "What to do: "), prose(help)));
}

const describeWaiting = waiting => (waiting > 0 ? `${count(waiting, "delivery waits", "deliveries wait")}.` : "");

function describeStop({ routes, waiting }) {
  const subject = `Mail of the route${routes.length > 1 ? "s" : ""} ${names(routes.map(nameRoute))}`;
  return `${subject} has no way out. ${describeWaiting(waiting)}`.trim();
}

function describeEffects({ cause, level, waiting }, stops) {
  const failsOver = level === "warning" && FAILOVERS.includes(cause) && !stops.length;
  return `${failsOver ? "Mail takes another way." : ""} ${describeWaiting(waiting)}`.trim();
}
