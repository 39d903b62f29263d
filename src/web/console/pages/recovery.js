// The page for point-in-time recovery. It charts a folder's changes, helps the user find the second
// before the damage, shows the folder as it was then, and offers a rewind.
//
// The view of a second does not include that second's changes, so the second of the first delete is
// the one to go back to.

import { admin } from "../lib/api.js";
import { bucketHeader } from "./buckets.js";
import {
  barsOf,
  changeChart,
  countChanges,
  describeSpan,
  destroyed,
  intervalOf,
  totalOf,
} from "../lib/changes.js";
import { counted, exactTime, href, number } from "../lib/format.js";
import { folderOf } from "../lib/listing.js";
import {
  Browser,
  FOLDER_ACTIONS,
  breadcrumbs,
  parseSecond,
  rewindButton,
  timeControl,
  viewNotice,
} from "./objects.js";
import { rewindProgress } from "./rewind.js";
import { rightsAt } from "../lib/rights.js";
import {
  button,
  card,
  empty,
  failure,
  h,
  lazy,
  loading,
  name,
  notice,
  refresh,
  show,
  table,
} from "../lib/ui.js";

const CALLERS_MAX = 20;

/** Returns the first second in which an object was destroyed, if any. `counts` are per second. */
function firstDamage(counts) {
  const damage = counts.filter((count) => destroyed(count) > 0);
  if (damage.length === 0) return undefined;
  return damage.reduce((first, count) => Math.min(first, count.from_s), Infinity);
}

/** Sums per-second counts for each caller. The most destructive caller comes first. */
function callersOf(counts) {
  const groups = Map.groupBy(counts, (count) => count.caller);
  const callers = [...groups].map(([caller, own]) => ({
    caller,
    first: firstDamage(own),
    ...totalOf(own),
  }));
  return callers.sort((one, other) => destroyed(other) - destroyed(one));
}

/** The chart, and the callers in the span that the user has chosen from it. */
class Timeline {
  #chart = h("div", loading());
  #details = h(".stack.callers");
  element = h(".stack", this.#chart, this.#details);
  #report;
  #bars = [];
  #intervalS;
  #isZoomed = false;
  #chosen;
  #callers;
  #turn = 0;

  /** `onPick(second)` shows a moment, and calls `mark` with it. */
  constructor(place, onPick) {
    this.place = place;
    this.at = place.at;
    this.onPick = onPick;
  }

  /** Draws a span, or else the whole window. */
  async load(zoomed) {
    const turn = ++this.#turn;
    const hadFocus = this.element.contains(document.activeElement);
    this.#chosen = this.#callers = undefined;
    this.#bars = [];
    show(this.#details);
    show(this.#chart, loading());

    try {
      const report = await admin("change-history", { bucket: this.place.bucket });
      const span = zoomed ?? { from: report.from_s, until: report.to_s };
      const intervalS = intervalOf(span);
      const counts = await this.#count(turn, this.#chart, span, intervalS);

      this.#report = report;
      this.#intervalS = intervalS;
      this.#isZoomed = Boolean(zoomed);
      this.#bars = barsOf(span, intervalS, counts);
      this.#draw();
      if (hadFocus) this.#focusChart();
    } catch (error) {
      const retry = () => this.load(zoomed);
      if (turn === this.#turn) show(this.#chart, failure(error, retry));
    }
  }

  mark(at) {
    this.at = at;
    if (this.#bars.length > 0) this.#draw();
  }

  /** Counts changes, and shows the progress in `element`. Fails once the user has moved on. */
  #count(turn, element, span, intervalS) {
    return countChanges(this.place, span, intervalS, (total) => {
      if (turn !== this.#turn || !this.element.isConnected)
        throw new Error("The count is no longer needed.");
      refresh(element, loading(), h("small.hint", `Counted ${counted(total, "change")} so far`));
    });
  }

  /** Shows who has changed what in a span, and picks the moment before its first damage. */
  async #choose(span) {
    const turn = ++this.#turn;
    this.#chosen = span;
    this.#callers = undefined;
    this.#draw();
    if (this.#details.contains(document.activeElement)) this.#focusChart();
    show(this.#details, loading());
    // Clear the previous moment, so that it is not mistaken for the result of this choice.
    this.onPick(undefined);

    try {
      const counts = await this.#count(turn, this.#details, span, 1);
      this.#callers = callersOf(counts);

      // Prefer changes by clients, because an earlier rewind is rarely the damage that the user is
      // looking for.
      const byOthers = counts.filter((count) => !count.is_rewind);
      this.onPick(firstDamage(byOthers) ?? firstDamage(counts) ?? span.from);
    } catch (error) {
      const retry = () => this.#choose(span);
      if (turn === this.#turn) show(this.#details, failure(error, retry));
    }
  }

  #focusChart() {
    this.#chart.querySelector('.bar[tabindex="0"]').focus();
  }

  #draw() {
    const { dropped_spans: droppedSpans, misdated_to_s: misdatedToS } = this.#report;
    const chart = changeChart(this.#bars, {
      intervalS: this.#intervalS,
      chosen: this.#chosen,
      at: this.at,
      droppedSpans,
      pick: (bar) => this.#choose(bar),
    });
    const describeDropped = (span) => describeSpan({ from: span.after_s + 1, until: span.until_s });
    const canZoom = this.#chosen && this.#intervalS > 1;

    const content = h(
      ".stack",
      chart,
      h(
        ".toolbar",
        h(
          "small",
          "Choose a bar to go to the moment before its first delete or overwrite. The arrow keys and Enter work too.",
        ),
        h(
          ".actions",
          canZoom && button("Zoom in", () => this.load(this.#chosen), "small"),
          button(this.#isZoomed ? "Show the whole window" : "Refresh", () => this.load(), "small"),
        ),
      ),
      droppedSpans.map((span) =>
        notice("plain", `An operator has dropped the history of ${describeDropped(span)}.`),
      ),
      misdatedToS &&
        notice(
          "warn",
          `The clock was wrong, so times up to ${exactTime(misdatedToS * 1000)} may show an earlier state.`,
        ),
    );
    refresh(this.#chart, content);
    if (this.#callers) refresh(this.#details, this.#describeChosen());
  }

  #describeChosen() {
    const callers = this.#callers;
    const title = h("h3", `Changes of ${describeSpan(this.#chosen)}`);
    if (callers.length === 0) return [title, h("p.muted", "The history has no change in this time.")];

    const row = ({ caller, first, deleted, overwritten, created, other }) => [
      name(caller),
      ...[deleted, overwritten, created, other].map(number),
      first !== undefined &&
        button(exactTime(first * 1000), () => this.onPick(first), "small", {
          "aria-pressed": String(first === this.at),
        }),
    ];
    const heads = [
      "Caller",
      "Deleted|number",
      "Overwritten|number",
      "Created|number|wide",
      "Other|number|wide",
      "First delete or overwrite|number",
    ];
    const rest = callers.length - CALLERS_MAX;
    return [
      title,
      this.#earlierDamage(callers[0]),
      table(heads, callers.slice(0, CALLERS_MAX).map(row)),
      rest > 0 && h("small", `and ${counted(rest, "more caller")}`),
    ];
  }

  /** Warns if a caller's burst may have begun before the chosen span, and offers to follow it back. */
  #earlierDamage({ caller, first }) {
    if (first === undefined) return null;

    const earlier = this.#bars.filter((bar) => bar.until < this.#chosen.from);
    if (earlier.length === 0 && this.#isZoomed)
      return notice("plain", "The changes may have begun before the part of the window that is shown.");

    const damageIn = (bar) =>
      destroyed(totalOf(bar.counts.filter((count) => count.caller === caller)));
    const burst = earlier.slice(earlier.findLastIndex((bar) => damageIn(bar) === 0) + 1);
    if (burst.length === 0) return null;

    const count = burst.reduce((total, bar) => total + damageIn(bar), 0);
    const extend = () => this.#choose({ from: burst[0].from, until: this.#chosen.until });
    return notice(
      "warn",
      ["In the bars just before, ", name(caller)],
      ` has also deleted or overwritten ${counted(count, "object")}. `,
      button("Go back to where that began", extend, "small"),
    );
  }
}

/** Shows the folder as it was at `place.at`. */
function moment(place, rights) {
  const browser = new Browser(place, rights);
  browser.open();
  return card(
    `As it was at ${exactTime(place.at * 1000)}`,
    h(".stack", viewNotice(place, rights), browser.element),
    rewindButton(place),
  );
}

function recovery(place, rights, report) {
  const { bucket, prefix } = place;
  if (report.from_s == null) {
    const settings = h("a", { href: href("bucket", { bucket }) }, "Set a window in its settings");
    return h(".card", empty("This bucket keeps no history", settings));
  }

  const toolbar = h(".toolbar");
  const view = h(".moment");
  const pick = (at) => {
    const picked = { ...place, at };
    history.replaceState(null, "", href("history", { bucket, prefix, at }));
    timeline.mark(at);

    const hadFocus = toolbar.contains(document.activeElement);
    const control = timeControl(picked, report.from_s, (typed) => pick(typed.at));
    show(toolbar, breadcrumbs(picked, prefix), control);
    if (hadFocus) control.querySelector("button").focus();
    show(view, at && moment(picked, rights));
  };
  const timeline = new Timeline(place, pick);
  timeline.load();
  pick(place.at);

  return h(
    ".stack",
    rewindProgress(report, () => timeline.load()),
    card("Writes and deletes", [toolbar, timeline.element]),
    view,
  );
}

export function recoveryPage({ bucket = "", prefix = "", at }) {
  const folder = folderOf(prefix);
  const place = { tab: "history", bucket, prefix: folder, at: parseSecond(at), sort: "", page: 1 };
  const rights = rightsAt({ bucket, path: folder }, FOLDER_ACTIONS);
  const address = location.hash;

  const render = async () => {
    const report = await admin("change-history", { bucket });
    // Rendering sets the URL, so do not render if the user has navigated to another page meanwhile.
    return location.hash === address && recovery(place, rights, report);
  };
  return [bucketHeader(bucket, "history", rights, () => []), lazy(render)];
}
