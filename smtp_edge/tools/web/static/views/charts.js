// The delay, volume and failures of each provider over an hour, a day or a week. A click on a bar lists its mail.

import { get, go } from "../api.js";
import "../chart.js";
import { h } from "../dom.js";
import { bound, count, minute, names, none, number, period, time } from "../format.js";
import { card, empty, link, rangeTabs } from "../widgets.js";

export const title = "Charts";
export const refreshSeconds = query => ({ hour: 10, day: 60, week: 300 })[query.range] ?? 30;
export const load = query => get("charts", { range: "auto", ...query });

const NAMES = new Map([["mx", "MX hosts"], ["", "Counted by an earlier release"]]);
const QUICK_BUCKETS = 4; // up to 3 s: the scale always reaches that far, and no such period is called slow
const SHADES = { bad: "outage", warn: "out of quota", info: "drained", dim: "not observed" };
const RUNS_MAX = 2;

export function show({ query, data }) {
  const current = query.range ?? "week";
  return [
    rangeTabs("charts", query, "Recent mail"),
    data && !data.providers.length && empty(none(`No provider had mail in the last ${current}`, data.missing)),
    data?.providers.length > 0 && [
      h("p.dim", "The delay counts from acceptance at the first node. Outages are shaded. Click a bar to list its mail."),
      data.providers.map(provider => showCharts(provider, data)),
    ],
  ];
}

/** Show the charts of one provider. Without a `caption`, they have its name and a link to its page. */
export function showCharts({ name, total, periods }, data, caption) {
  const { starts_s: starts, step_s: step, bounds_s: bounds } = data;
  const limit = bucket => (bucket < bounds.length ? bound(bounds[bucket]) : `> ${bound(bounds.at(-1))}`);
  const within = bucket => (bucket < bounds.length ? `≤ ${limit(bucket)}` : limit(bucket));
  const heights = key => periods.map(it => (it[key] === null ? null : it[key] + 1));
  const most = value => Math.max(...data.providers.flatMap(it => it.periods.map(value))); // all providers share a scale
  const compact = value => value.toLocaleString("en", { notation: "compact" });

  // Mail is slow if it took longer than the provider's p95 in a good period.
  const buckets = periods.map(it => it.p95).filter(bucket => bucket !== null).sort((a, b) => a - b);
  const good = buckets[Math.floor(buckets.length / 4)];
  const mail = (first, last = first) =>
    ({ via: name, since: minute(starts[first]), until: minute(starts[last] + step - 1) });
  const slowMail = (first, last) => ({ ...mail(first, last), slower: periods[first].p95 > good && bounds[good] });
  const showSlow = ([first, last]) => {
    const culprits = findCulprits(data, first, last);
    const label = culprits.length && !culprits.includes(name) ? `Late mail while ${names(culprits)} failed` : "Slow";
    return link(`${label}: ${period(starts[first], (last - first + 1) * step)}`, "search", slowMail(first, last));
  };

  const outages = (data.outages ?? []).filter(it => (it.is_provider ? it.name === name && !it.link_from : !it.name));
  const shades = outages.flatMap(it => it.parts.map(([since, until]) => ({ since, until, colour: `--${it.kind}` })));
  const shadeLegend = [...new Set(outages.map(it => it.kind))].map(kind => [SHADES[kind], `shade ${kind}`]);
  const during = n => outages.filter(it => it.at < starts[n] + step && it.until > starts[n]).map(it => it.text);

  const chart = (heading, legend, plot) => h("figure",
    h("figcaption", h("b", heading), legend.map(([text, colour]) => h("span.swatch", { class: colour }, text))),
    h("bar-chart", {
      role: "img", "aria-label": `${heading} of ${NAMES.get(name) ?? name}`,
      plot: {
        source: data, starts, step, shades, label: compact, height: 84, ...plot, open: n => go("search", plot.query(n)),
      },
    }));

  const describe = ({ delivered, p50, p95, failed, bounced }) => [
    `${number(delivered)} delivered`,
    delivered && `p50 ${within(p50)}, p95 ${within(p95)}`,
    failed && count(failed, "failed attempt"),
    bounced && `${number(bounced)} bounced`,
  ].filter(Boolean).join(" · ");
  const hangs = outages.filter(it => it.has_hung).slice(0, RUNS_MAX).map(it => link(`Hung: ${time(it.at)}`, "outages"));
  const aside = [describe(total), hangs, findSlowRuns(periods, good).slice(-RUNS_MAX).map(showSlow)];
  const page = !caption && name && link("Details", "provider", { name });
  return card(caption ?? NAMES.get(name) ?? name, [aside, page], h("div.plots",
    chart("Delay", [["p50", "c0"], ["p95", "c4"], ...shadeLegend], {
      series: [["--c4", heights("p95")], ["--c0", heights("p50")]],
      top: Math.max(QUICK_BUCKETS, most(it => it.p95 + 1)),
      label: height => (height ? limit(height - 1) : ""),
      height: 166,
      describe: n => [describe(periods[n]), ...during(n)].join(" · "),
      query: slowMail,
    }),
    chart("Volume", [["delivered", "good"]], {
      series: [["--good", periods.map(it => it.delivered)]],
      top: Math.max(2, 1.1 * most(it => it.delivered)),
      query: mail,
    }),
    chart("Failures", [["attempts", "warn"], ["bounced", "bad"]], {
      series: [["--bad", periods.map(it => it.failed + it.bounced)], ["--warn", periods.map(it => it.failed)]],
      top: Math.max(2, 1.1 * most(it => it.failed + it.bounced)),
      query: n => ({ ...mail(n), ...(periods[n].failed ? { failed: "yes" } : { status: "bounced" }) }),
    })));
}

/**
 * Name the providers that failed in a run of periods. A delay counts for the provider that delivers the mail in the end,
 * which may be a quick spare. Failed attempts count only without any outage, because a few are normal.
 */
function findCulprits({ providers, outages = [], starts_s: starts, step_s: step }, first, last) {
  const overlaps = ([since, until]) => since < starts[last] + step && until >= starts[first];
  const out = outages.filter(it => it.is_provider && it.kind !== "info" && it.parts.some(overlaps));
  const failing = providers.filter(it => it.periods.slice(first, last + 1).some(({ failed }) => failed > 0));
  return [...new Set((out.length ? out : failing).map(it => it.name))];
}

/** Return the first and last index of each run of periods whose p95 is at least two buckets above the bucket `good`. */
function findSlowRuns(periods, good) {
  const runs = [];
  let run = null;
  periods.forEach(({ p95 }, index) => {
    if (p95 === null) return; // a period without mail does not end a run
    if (p95 < Math.max(good + 2, QUICK_BUCKETS)) run = null;
    else if (run) run[1] = index;
    else {
      run = [index, index];
      runs.push(run);
    }
  });
  return runs;
}
