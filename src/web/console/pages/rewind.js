// The progress or the result of a bucket's latest rewind, and the views that rewinds hold.

import { admin, mayOperate } from "../lib/api.js";
import { bytes, counted, exactTime, number } from "../lib/format.js";
import { describeScope, readPreview, rewindDialog, skippedList } from "../dialogs/rewind.js";
import {
  badge,
  button,
  card,
  dialog,
  h,
  lazy,
  meter,
  name,
  notice,
  poll,
  prose,
  refresh,
} from "../lib/ui.js";

const POLL_MS = 1000;

/** Returns a rewind's badge. It says "done" only if no key has failed or was skipped. */
export function rewindState(rewind) {
  if (rewind.is_running) return badge("running", "accent");
  if (rewind.is_cancelled) return badge("cancelled", "warn");
  if (rewind.is_halted) return badge("halted", "error");
  if (rewind.failed > 0) return badge(`${counted(rewind.failed, "key")} failed`, "error");
  if (rewind.skipped > 0) return badge(`${counted(rewind.skipped, "key")} skipped`, "warn");
  return badge("done", "ok");
}

/** Shows the keys that a rewind has left alone, and that still differ from its view. */
function showSkipped(bucket, rewind) {
  const request = {
    bucket,
    prefix: rewind.prefix,
    to_s: rewind.to_s,
    since_s: rewind.started_s,
    keeps_new: rewind.keeps_new,
  };
  const stopIfClosed = () => {
    if (!content.isConnected) throw new Error("The list is no longer needed.");
  };
  const wasDuringRewind = (entry) => entry.changed_s <= (rewind.ended_s ?? Infinity);

  const content = lazy(async () => {
    const { skipped } = await readPreview(request, stopIfClosed, wasDuringRewind);
    if (skipped.count === 0) return h("p", "None of the skipped keys differs from that time now.");
    return skippedList(skipped);
  });
  return dialog("Skipped keys", content);
}

function problemsOf(rewind) {
  return [
    rewind.is_halted && notice("error", "The rewind has halted, because ", name(rewind.error), "."),
    rewind.failed > 0 &&
      notice(
        "error",
        `${counted(rewind.failed, "object")} could not be rewound. `,
        !rewind.is_halted && ["The last was ", name(rewind.error), ". "],
        "Fix the cause and rewind again. The preview lists all that are left.",
      ),
    rewind.skipped > 0 &&
      notice(
        "warn",
        `The rewind has skipped ${counted(rewind.skipped, "key")} that clients changed meanwhile. ` +
          "To undo those changes too, stop the clients and rewind again.",
      ),
    rewind.is_cancelled &&
      notice("warn", "The rewind was cancelled. What it has restored or deleted stays that way."),
  ];
}

function actionsOf({ bucket, rewind, from_s: fromS }, update) {
  const cancel = async () => update(await admin("cancel-rewind", { name: bucket }));
  if (rewind.is_running) return button("Cancel the rewind", cancel, "danger");

  const { prefix, keeps_new: keepsNew } = rewind;
  const again = () => rewindDialog({ bucket, prefix, at: rewind.to_s, keepsNew });
  const undo = () => rewindDialog({ bucket, prefix, at: rewind.started_s });
  const isIncomplete = rewind.is_cancelled || rewind.is_halted || rewind.failed + rewind.skipped > 0;
  return [
    isIncomplete && button("Rewind again", again),
    rewind.skipped > 0 && button("List the skipped keys", () => showSkipped(bucket, rewind)),
    fromS != null && fromS <= rewind.started_s && button("Undo", undo),
  ];
}

function heldView({ bucket, rewind }, held) {
  const { to_s: at, prefix, keeps_new: keepsNew, is_outside_window: isOutsideWindow } = held;
  const isLatest = at === rewind.to_s && prefix === rewind.prefix;
  if (isLatest && rewind.is_running) return null;

  const complete = () => rewindDialog({ bucket, prefix, at, keepsNew });
  return notice(
    "warn",
    `The history from ${exactTime(at * 1000)} on does not expire until a rewind of `,
    describeScope(prefix),
    prose(` to that time has succeeded, or \`hamster rewind ${bucket} --cancel\` on a node gives it up. `),
    isOutsideWindow && "That time has left the window, so giving it up destroys what was not restored. ",
    !isLatest && !rewind.is_running && mayOperate() && button("Complete it", complete, "small"),
  );
}

function rewindCard(report, update) {
  const { rewind } = report;
  const done = rewind.restored + rewind.deleted + rewind.skipped + rewind.failed;
  const expected = Math.max(rewind.expected, done);

  const body = h(
    ".stack",
    h(
      "p",
      h("span", { role: "status" }, rewindState(rewind)),
      [" Rewind of ", describeScope(rewind.prefix), ` to ${exactTime(rewind.to_s * 1000)}`],
      rewind.keeps_new && ", keeping the objects that were added later",
      `. It began at ${exactTime(rewind.started_s * 1000)}.`,
    ),
    rewind.is_running &&
      h(
        ".progress",
        meter(done / expected, "Progress of the rewind"),
        h("small", `${number(done)} of ${number(expected)} done. It continues if you close this page.`),
      ),
    h(
      "p",
      `${number(rewind.restored)} restored (${bytes(rewind.restored_bytes)}), ` +
        `${number(rewind.deleted)} deleted, ${number(rewind.skipped)} skipped, ` +
        `${number(rewind.failed)} failed`,
    ),
    problemsOf(rewind),
    report.held_views.map((held) => heldView(report, held)),
  );
  return card("Latest rewind", body, mayOperate() && actionsOf(report, update));
}

/**
 * An element that polls the rewinds of a bucket, starting from `report`. Calls `onEnd` when one
 * ends.
 */
export function rewindProgress(report, onEnd) {
  const element = h(".stack.rewind");
  const draw = (problem) => refresh(element, problem, report.rewind && rewindCard(report, update));
  const update = (latest) => {
    const hasEnded = report.rewind?.is_running && !latest.rewind?.is_running;
    report = latest;
    draw();
    if (hasEnded) onEnd();
  };
  const step = () =>
    admin("change-history", { bucket: report.bucket }).then(update, (error) =>
      draw(notice("error", "This page may be out of date. ", prose(error.message))),
    );

  draw();
  poll(element, step, POLL_MS);
  return element;
}
