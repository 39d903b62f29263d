// Counts the changes in a bucket's history, and draws them as bars from which the user picks one.
//
// Times are seconds since 1970. A span has the seconds `from` and `until`, and includes both.

import { admin } from "./api.js";
import { duration, exactTime, number, sum } from "./format.js";
import { h } from "./ui.js";

const BARS_MAX = 60;
const DAY_S = 86400;
/** The lengths of a bar that are shorter than a day. */
const INTERVALS_S = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 10800, 21600, 43200];

/** The number of objects that some changes have deleted or overwritten. */
export const destroyed = (counts) => counts.deleted + counts.overwritten;

export const describeSpan = ({ from, until }) =>
  from === until
    ? exactTime(from * 1000)
    : `${exactTime(from * 1000)} to ${exactTime(until * 1000)}`;

/**
 * Returns the counts of a span by interval and caller. The same pair can appear several times.
 * `onPage(total)` gets the number of changes so far, and may throw to stop the scan.
 */
export async function countChanges({ bucket, prefix }, span, intervalS, onPage) {
  const request = { bucket, prefix, since_s: span.from, until_s: span.until, interval_s: intervalS };
  const counts = [];
  let total = 0;
  let cursor = "";
  do {
    const page = await admin("list-history", { ...request, cursor });
    counts.push(...page.counts);
    cursor = page.cursor;

    total += sum(page.counts, (count) => count.created + destroyed(count) + count.other);
    onPage(total);
  } while (cursor);
  return counts;
}

export function totalOf(counts) {
  const kinds = ["created", "overwritten", "deleted", "other"];
  return Object.fromEntries(kinds.map((kind) => [kind, sum(counts, (count) => count[kind])]));
}

/** Returns the length of the bars of a span. */
export function intervalOf({ from, until }) {
  const leastS = (until - from + 1) / BARS_MAX;
  return INTERVALS_S.find((seconds) => seconds >= leastS) ?? Math.ceil(leastS / DAY_S) * DAY_S;
}

/** Divides a span into bars. Each is a span with its `counts` and their totals. */
export function barsOf(span, intervalS, counts) {
  const byStart = Map.groupBy(counts, (count) => count.from_s);
  const bars = [];
  // Align the bars with the node's intervals, which begin at multiples of their length.
  for (let start = span.from - (span.from % intervalS); start <= span.until; start += intervalS) {
    const own = byStart.get(start) ?? [];
    const from = Math.max(start, span.from);
    const until = Math.min(start + intervalS - 1, span.until);
    bars.push({ from, until, counts: own, ...totalOf(own) });
  }
  return bars;
}

/** Moves the focus among the bars that have changes. */
function moveFocus(event) {
  const all = [...event.currentTarget.children];
  const position = all.indexOf(event.target);
  const hasChanges = (element) => element.hasAttribute("data-changes");
  const targets = {
    ArrowLeft: all.slice(0, position).findLast(hasChanges),
    ArrowRight: all.slice(position + 1).find(hasChanges),
    Home: all.find(hasChanges),
    End: all.findLast(hasChanges),
  };
  if (event.altKey || !Object.hasOwn(targets, event.key)) return;

  event.preventDefault();
  const target = targets[event.key];
  if (!target) return;

  for (const element of all) element.tabIndex = element === target ? 0 : -1;
  target.focus();
}

/**
 * Draws new objects upwards, and deleted and overwritten ones downwards. Each direction has its own
 * scale, so that many uploads cannot hide a few deletes. `chosen` is the span to highlight, and
 * `at` the second to mark. `droppedSpans` comes from the history's report.
 */
export function changeChart(bars, { intervalS, chosen, at, droppedSpans, pick }) {
  const createdMax = Math.max(...bars.map((bar) => bar.created));
  const destroyedMax = Math.max(...bars.map(destroyed));
  const isChosen = (bar) => Boolean(chosen) && bar.from <= chosen.until && chosen.from <= bar.until;
  const isDropped = (bar) =>
    droppedSpans.some((span) => span.after_s < bar.until && bar.from <= span.until_s);
  // The chart is a single stop for the Tab key. Until a bar is chosen, that stop is the bar with
  // the most damage.
  const tabStop = bars.find(isChosen) ?? bars.findLast((bar) => destroyed(bar) === destroyedMax);

  const part = (tone, count, top) =>
    count > 0 && h(`i.${tone}`, { style: { height: `${(100 * count) / top}%` } });
  const draw = (bar) => {
    const label =
      `${describeSpan(bar)}: ${number(bar.deleted)} deleted, ${number(bar.overwritten)} ` +
      `overwritten, ${number(bar.created)} created${isDropped(bar) ? ", history dropped" : ""}`;
    const attributes = {
      type: "button",
      title: label,
      tabindex: bar === tabStop ? 0 : -1,
      "aria-label": label,
      "aria-pressed": String(isChosen(bar)),
      "data-changes": bar.counts.length > 0,
      "data-dropped": isDropped(bar),
      "data-marked": bar.from <= at && at <= bar.until,
      onclick: () => pick(bar),
    };
    return h(
      "button.bar",
      attributes,
      h("span", part("series1", bar.created, createdMax)),
      h(
        "span",
        part("error", bar.deleted, destroyedMax),
        part("warn", bar.overwritten, destroyedMax),
      ),
    );
  };

  const total = totalOf(bars);
  const middle = bars[0].from - (bars[0].from % intervalS) + (bars.length * intervalS) / 2;
  const legend = (tone, label, count) =>
    h(`span.${tone}`, h("i"), `${label} `, h("strong", number(count)));
  return h(
    "figure.chart",
    h(
      "figcaption",
      legend("series1", "Created", total.created),
      legend("error", "Deleted", total.deleted),
      legend("warn", "Overwritten", total.overwritten),
    ),
    h(
      "small",
      `A bar covers ${duration(intervalS)}, with up to ${number(createdMax)} created, and up to ` +
        `${number(destroyedMax)} deleted or overwritten.`,
    ),
    h(".bars", { role: "toolbar", "aria-label": "Intervals", onkeydown: moveFocus }, bars.map(draw)),
    h(
      ".axis",
      h("small", exactTime(bars[0].from * 1000)),
      h("small.wide", exactTime(middle * 1000)),
      h("small", exactTime(bars.at(-1).until * 1000)),
    ),
  );
}
