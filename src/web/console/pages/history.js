// The card of a bucket's history: its window, its size and its latest rewind.

import { admin, mayOperate, requireUnchanged } from "../lib/api.js";
import { bytes, counted, duration, exactTime } from "../lib/format.js";
import { badge, edit, facts, field, h, input } from "../lib/ui.js";

const DAY_S = 86400;
const GIB = 1 << 30;

function rewindState({ is_running: isRunning, is_cancelled: isCancelled, failed }) {
  if (isRunning) return badge("running", "accent");
  if (isCancelled) return badge("cancelled", "warn");
  return failed > 0 ? badge(`${counted(failed, "key")} failed`, "error") : badge("done", "ok");
}

function historyFacts(report) {
  const { rewind } = report;
  if (report.window_s === 0 && report.bytes === 0)
    return h("p", badge("Off"), " With a window, the bucket can be read as it was at any second.");
  return facts([
    ["Window", report.window_s > 0 ? duration(report.window_s) : badge("Off")],
    report.from_s && ["Reaches back to", exactTime(report.from_s * 1000)],
    ["Size", [bytes(report.bytes), report.limit_bytes && ` of ${bytes(report.limit_bytes)}`]],
    rewind && ["Latest rewind", [`to ${exactTime(rewind.to_s * 1000)} `, rewindState(rewind)]],
  ]);
}

export async function history({ bucket }, reload) {
  const report = await admin("change-history", { bucket });
  const amount = (name, value) => input(name, { type: "number", min: 0, step: "any", value });
  const fields = () => [
    field(
      "Window in days",
      amount("days", report.window_s > 0 && report.window_s / DAY_S),
      "Deleted and replaced objects take space for this long. Only an operator on a node can shorten it.",
    ),
    field(
      "Size limit in GiB",
      amount("gib", report.limit_bytes && report.limit_bytes / GIB),
      "At the limit, objects cannot be replaced or deleted. Empty for no limit.",
    ),
  ];
  const settings = (report) => [report.window_s, report.limit_bytes];
  const submit = async (values) => {
    requireUnchanged(settings(report), settings(await admin("change-history", { bucket })));
    return admin("change-history", {
      bucket,
      window_s: Math.round(values.days * DAY_S),
      limit_bytes: Math.ceil(values.gib * GIB),
    });
  };
  return h(
    ".stack",
    historyFacts(report),
    h(".actions", mayOperate() && edit("Set window", fields, submit, reload)),
  );
}
