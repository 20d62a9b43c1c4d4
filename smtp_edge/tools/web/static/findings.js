// Shows the findings of the cluster, the worst first. Each is one line with its cause and effects, which unfolds.

import { h } from "./dom.js";
import { count, duration, nameRoute, names, secondsUntil, sentence } from "./format.js";
import { badge, detail, link, moment, notice, prose } from "./widgets.js";

export const LEVEL_TONES = { critical: "bad", warning: "warn", unknown: "dim", note: "info" };
const GROUPS_MAX = 4; // further findings are folded, so that dead domains do not push the map off the screen
const FAILOVERS = ["exit-down", "exit-refusing", "link-down"]; // these are warnings only while their routes have another way out

export const listProblems = ({ findings }) => findings.filter(finding => finding.level !== "note");

/** Show all findings and backlogs. Findings that differ only in their subjects and reasons are shown together. */
export function showFindings(cluster) {
  const { findings, backlogs, missing } = cluster;
  const groups = Map.groupBy(findings, it => JSON.stringify([it.cause, it.level, it.nodes, it.routes, it.waiting]));
  const shown = [...groups.values()].map(showGroup);
  const folded = shown.splice(GROUPS_MAX);
  return h("section.findings", { "aria-label": "Findings" },
    !listProblems(cluster).length && !missing.length && notice("good", h("b", "Healthy. "), "Nothing needs attention."),
    shown,
    folded.length > 0 && h("details", h("summary", `${folded.length} more`), h("div.findings", folded)),
    backlogs.map(({ route, text }) => notice("info", h("b", `Backlog of the route ${nameRoute(route)}: `), `${text}.`)));
}

/** Show the worst cause in one line if it is critical, for the views that do not list the findings. */
export function showWorst({ findings }) {
  const worst = findings.filter(finding => finding.level === "critical" && finding.cause === findings[0].cause);
  return worst.length > 0 &&
    notice("bad", h("b", `${nameCause(worst)}. `), `${describeEffects(worst[0])} `, link("Details", "overview"));
}

function nameCause(group) {
  const subjects = names(group.map(finding => finding.subject).filter(Boolean));
  return `${sentence(group[0].cause.replace(/^exit-/, "provider-").replaceAll("-", " "))}${subjects && `: ${subjects}`}`;
}

function showGroup(group) {
  const [{ cause, subject, level, nodes, help }] = group;
  const key = `${cause} ${subject}`;
  const links = new Map(group.flatMap(finding => finding.links).map(it => [it.text, link(it.text, it.view, it.query)]));
  if (level === "note") {
    const text = group.map(finding => finding.reason).join("; ");
    return h("div.notice.note.info", { key, title: text },
      badge(level, "info"), h("span", prose(text)), [...links.values()]);
  }
  const since = group.map(finding => finding.since).filter(Boolean).sort()[0];
  return h("details.notice.finding", { key, class: LEVEL_TONES[level] },
    h("summary", h("h2", nameCause(group)),
      h("span.gist", h("b", describeEffects(group[0])), " ", h("span.preview", group[0].reason.replaceAll("`", ""))),
      badge(level, LEVEL_TONES[level])),
    group.map(finding => h("div", prose(finding.reason))),
    [...new Set(group.flatMap(finding => finding.advice))].map(hint => h("div", prose(hint))),
    detail([
      since && ["Since ", moment(since), ` (${duration(-secondsUntil(since))}). `],
      nodes.some(node => node !== subject) && `Seen by ${names(nodes)}.`,
    ]),
    links.size > 0 && h("div.links", [...links.values()]),
    help && h("p", h("b", "What to do: "), prose(help)));
}

function describeEffects({ cause, level, routes, waiting }) {
  return [
    routes.length > 0 && `Mail of the route${routes.length > 1 ? "s" : ""} ${names(routes.map(nameRoute))} has no way out.`,
    level === "warning" && FAILOVERS.includes(cause) && "Mail takes another way.",
    waiting > 0 && `${count(waiting, "delivery waits", "deliveries wait")}.`,
  ].filter(Boolean).join(" ");
}
