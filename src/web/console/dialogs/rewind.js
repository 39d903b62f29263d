// Previews a rewind and starts it. The cluster runs the rewind, so it continues without the
// browser.
//
// A rewind always starts with the options of the preview on the screen. It accepts harmful settings
// only if the user has agreed to the ones in that same preview.

import { admin } from "../lib/api.js";
import { bytes, counted, exactTime, href, number, sum } from "../lib/format.js";
import {
  checkbox,
  dialog,
  failure,
  h,
  loading,
  name,
  nameList,
  notice,
  prose,
  reloadPage,
  show,
} from "../lib/ui.js";

/** The maximum number of keys of each kind that a preview keeps for display. */
const LISTED_MAX = 1000;
/** The kinds of differences, each with what a rewind does to its objects. */
const VERBS = { returning: "return", changing: "change", going: "be deleted" };

/**
 * Reads all pages of a preview, and returns the last page, with each list of keys replaced by the
 * `count`, the `bytes` and the first `entries` of all pages. `onPage(preview)` may throw to stop.
 */
export async function readPreview(request, onPage, isSkipped = () => true) {
  const kinds = [...Object.keys(VERBS), "skipped"];
  const tallies = Object.fromEntries(
    kinds.map((kind) => [kind, { count: 0, bytes: 0, entries: [] }]),
  );

  let continuation = {};
  for (;;) {
    const page = await admin("preview-rewind", { ...request, ...continuation });
    for (const [kind, tally] of Object.entries(tallies)) {
      const entries = kind === "skipped" ? page.skipped.filter(isSkipped) : page[kind];
      tally.count += entries.length;
      tally.bytes += sum(entries, (entry) => entry.size ?? 0);
      tally.entries.push(...entries.slice(0, LISTED_MAX - tally.entries.length));
    }

    const preview = { ...page, ...tallies };
    onPage(preview);
    if (page.next == null) return preview;
    continuation = { after: page.next, since_s: page.since_s, totals: page.totals };
  }
}

/** Lists the skipped keys of a preview, with the callers who have changed them. */
export function skippedList({ count, entries }) {
  const item = ({ key, changed_s: changedS, caller }) =>
    h("li", name(key), `, changed at ${exactTime(changedS * 1000)} by `, name(caller));
  const rest = count - entries.length;
  return h(
    ".keys",
    { tabindex: 0 },
    h("ul", entries.map(item), rest > 0 && h("li", `and ${number(rest)} more`)),
  );
}

export const describeScope = (prefix) =>
  prefix ? ["the objects under ", name(prefix)] : "all objects";

const differencesOf = (preview) => sum(Object.keys(VERBS), (kind) => preview[kind].count);

const hazardsOf = (preview) => preview.settings.filter((setting) => setting.hazard);

function tallyOf({ count, bytes: size, entries }, verb) {
  const summary = `${counted(count, "object")} would ${verb}`;
  if (count === 0) return h("p.muted", summary);

  const keys = entries.map((entry) => entry.key);
  return h(
    "details",
    { open: count <= 3 },
    h("summary", `${summary} (${bytes(size)})`),
    h(
      ".keys",
      { tabindex: 0 },
      nameList(keys, LISTED_MAX),
      count > keys.length && h("small", `and ${number(count - keys.length)} more`),
    ),
  );
}

function changedSettings(preview) {
  if (preview.settings.length === 0) return null;

  const item = ({ setting, changed_s: changedS, caller, hazard }) =>
    h(
      "li",
      `${setting}, at ${exactTime(changedS * 1000)} by `,
      name(caller),
      hazard && h("strong.line", "Warning: ", name(hazard)),
    );
  return notice(
    hazardsOf(preview).length > 0 ? "warn" : "plain",
    "These settings have changed since then, or since the objects were written. A rewind does not restore them.",
    h("ul", preview.settings.map(item)),
  );
}

function describePreview(preview) {
  const { skipped, obstacles, warnings } = preview;
  return [
    obstacles.map((obstacle) => notice("error", "The rewind would fail: ", prose(obstacle))),
    differencesOf(preview) + skipped.count === 0
      ? h("p", "No object differs from that time.")
      : Object.entries(VERBS).map(([kind, verb]) => tallyOf(preview[kind], verb)),
    skipped.count > 0 &&
      notice(
        "warn",
        "Clients are changing objects right now, " +
          `so the rewind would skip ${counted(skipped.count, "key")}. Stop them first.`,
        skippedList(skipped),
      ),
    // A warning can quote a rule's name, in which a backtick must not pass for a command.
    warnings.map((warning) => notice("warn", "Warning: ", name(warning))),
    changedSettings(preview),
  ];
}

/** The content of the dialog: the options, their preview, and the agreement to harmful settings. */
class RewindForm {
  #keepNew;
  #result = h(".stack", { "aria-live": "polite" });
  #agreement;
  /** The complete preview on the screen and its request; null while there is none. */
  #shown = null;
  #turn = 0;

  constructor(request) {
    this.request = request;
    this.#keepNew = checkbox("keep", "Keep the objects that were added later", request.keeps_new);
    this.#keepNew.onchange = () => this.preview();
    this.element = h(".stack", this.#keepNew, this.#result);
  }

  async preview() {
    const turn = ++this.#turn;
    const isWanted = () => turn === this.#turn && this.element.isConnected;
    const request = { ...this.request, keeps_new: this.#keepNew.control.checked };
    const progress = h("small", { "aria-live": "off" });
    this.#shown = null;
    this.#allowStart(false);
    show(this.#result, loading(), progress);

    const onPage = (partial) => {
      if (!isWanted()) throw new Error("The preview is no longer needed.");
      show(progress, `Found ${counted(differencesOf(partial), "difference")} so far`);
    };
    try {
      const history = await admin("change-history", { bucket: request.bucket });
      const preview = await readPreview(request, onPage);
      this.#show(request, preview, history);
    } catch (error) {
      const retry = () => this.preview();
      if (isWanted()) show(this.#result, failure(error, retry));
    }
  }

  #show(request, preview, history) {
    // If an earlier rewind holds this view, a rewind must succeed to release it, even if no object
    // differs.
    const releasesView = history.held_views.some(
      (held) => held.to_s === request.to_s && held.prefix.startsWith(request.prefix),
    );
    const hasWork = differencesOf(preview) > 0 || releasesView;
    const isBusy = Boolean(history.rewind?.is_running);
    const isPossible = hasWork && !isBusy && preview.obstacles.length === 0;
    const needsAgreement = isPossible && hazardsOf(preview).length > 0;

    this.#agreement = checkbox("agree", "Restore the objects under these settings anyway");
    this.#agreement.onchange = (event) => this.#allowStart(event.target.checked);
    this.#shown = { request, preview };
    show(
      this.#result,
      isBusy && notice("error", "Another rewind of this bucket is running. Wait for it, or cancel it."),
      describePreview(preview),
      needsAgreement && this.#agreement,
    );
    this.#allowStart(isPossible && !needsAgreement);
  }

  #allowStart(isAllowed) {
    this.element.closest("form").querySelector("footer .solid").disabled = !isAllowed;
  }

  async start() {
    const { request, preview } = this.#shown;
    try {
      await admin("start-rewind", {
        ...request,
        since_s: preview.since_s,
        expected: differencesOf(preview),
        accepted_settings_ms: this.#agreement.control.checked ? preview.settings_ms : 0,
      });
    } catch (error) {
      // A setting may have changed, and the user must see that before trying again.
      this.preview();
      throw error;
    }
  }
}

/** Offers to rewind the keys with a prefix to the second `at`, and then opens the progress page. */
export async function rewindDialog({ bucket, prefix, at, keepsNew = false }) {
  const form = new RewindForm({ bucket, prefix, to_s: at, keeps_new: keepsNew });
  const content = [
    h(
      "p",
      ["This returns ", describeScope(prefix), " in ", name(bucket)],
      [" to their state at ", h("strong", exactTime(at * 1000)), ". "],
      "The history keeps what a rewind replaces, so you can undo it within the window.",
    ),
    form.element,
  ];

  const options = { action: "Rewind", danger: true, submit: () => form.start() };
  const answer = dialog(prefix ? "Rewind the folder?" : "Rewind the bucket?", content, options);
  form.preview();
  if (!(await answer)) return;

  const address = href("history", { bucket, prefix });
  if (location.hash === address) reloadPage();
  else location.hash = address;
}
