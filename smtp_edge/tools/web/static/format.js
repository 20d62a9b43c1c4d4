// Formats numbers, durations and times for people. Times are shown in the browser's time zone.

/** Format a count or a rate. Only values below 10 keep a decimal. */
export const number = value => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });

export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

/** Format a sum over nodes. If it `lacks` some, it is only a lower bound. */
export function figure({ value, lacks }, unit = "") {
  if (!lacks.length) return `${number(value)}${unit}`;
  return value ? `at least ${number(value)}${unit}` : "unknown";
}

/** Return the sentence that nothing was found, which holds only for the nodes that are not `missing`. */
export const none = (text, missing) => `${text}${missing.length ? " on the nodes that answered" : ""}.`;

export const percent = share => `${number(100 * share)}%`;

/** Format an availability or a reliability. */
export const score = share => `${Math.round(100 * share)}%`;

/** Say why the scores of a link are not shown, or return "". Those from before a fault would contradict its state. */
export function explainNoScore(link) {
  if (link.is_stale) return "no news";
  if (link.fault || link.is_closed) return "takes no mail";
  return link.is_measured ? "" : "few samples";
}

export const latency = seconds => (seconds < 1 ? `${Math.round(1000 * seconds)} ms` : `${number(seconds)} s`);

export const sentence = text => text.charAt(0).toUpperCase() + text.slice(1);

export const names = list => new Intl.ListFormat("en-GB").format(list);

export function duration(seconds) {
  if (seconds < 90) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  if (seconds < 36 * 3600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

/** Format the upper bound of a bucket of delays. */
export const bound = seconds =>
  (seconds < 60 ? `${seconds} s` : seconds < 3600 ? `${seconds / 60} min` : `${seconds / 3600} h`);

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${number(bytes / 1024 ** power)} ${["bytes", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Name the mail of a route for people. Its id ends in ">BYTES" for mail that is too large for some providers. */
export const nameRoute = id =>
  (id === "mx:*" ? "direct delivery" : id.replace(/>(\d+)$/, (_, bytes) => ` (over ${size(Number(bytes))})`));

/** Convert Unix seconds or an RFC 3339 text to a Date. */
export const toDate = at => new Date(typeof at === "number" ? 1000 * at : at);

export const secondsUntil = at => (toDate(at) - Date.now()) / 1000;

export const date = at => toDate(at).toLocaleDateString("en-GB", { dateStyle: "medium" });

/** Format the time of day, with the date in front unless it is today. */
export function time(at) {
  const date = toDate(at);
  const isToday = date.toDateString() === new Date().toDateString();
  const day = isToday ? "" : `${date.toLocaleDateString("en-GB", { day: "numeric", month: "short" })}, `;
  return day + date.toLocaleTimeString("en-GB");
}

/** Format a period that begins and ends at whole minutes, such as "14:15–14:30". */
export function period(start, seconds) {
  const end = toDate(start + seconds);
  const day = toDate(start).toDateString() === end.toDateString() ? {} : { day: "numeric", month: "short" };
  return `${time(start).slice(0, -3)}–${end.toLocaleString("en-GB", { ...day, hour: "2-digit", minute: "2-digit" })}`;
}

/** Format a minute as a search takes it, such as "2026-12-24 14:15+01:00". The offset keeps it unambiguous. */
export function minute(at) {
  const offset = toDate(at).toLocaleTimeString("en", { timeZoneName: "longOffset" }).split("GMT")[1];
  return toDate(at).toLocaleString("sv", { dateStyle: "short", timeStyle: "short" }) + (offset || "+00:00");
}
