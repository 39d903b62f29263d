// The card of a bucket's history: its window, its size and its latest rewind.

import { admin, mayOperate, requireUnchanged } from "../lib/api.js";
import { bytes, duration, exactTime } from "../lib/format.js";
import { rewindState } from "./rewind.js";
import { badge, edit, facts, field, h, input } from "../lib/ui.js";

const DAY_S = 86400;
const GIB = 1 << 30;

function historyFacts(report) {
  const { rewind } = report;
  const heldSeconds = report.held_views.map((held) => held.to_s);
  if (report.window_s === 0 && report.bytes === 0)
    return h("p", badge("Off"), " With a window, the bucket can be read as it was at any second.");

  return facts([
    ["Window", report.window_s > 0 ? duration(report.window_s) : badge("Off")],
    report.from_s && ["Reaches back to", exactTime(report.from_s * 1000)],
    ["Size", [bytes(report.bytes), report.limit_bytes && ` of ${bytes(report.limit_bytes)}`]],
    rewind && ["Latest rewind", [`to ${exactTime(rewind.to_s * 1000)} `, rewindState(rewind)]],
    heldSeconds.length > 0 && ["Held for a rewind", `from ${exactTime(Math.min(...heldSeconds) * 1000)} on`],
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
      "At the limit, objects cannot be replaced or deleted. Empty for no limit. " +
        "Only an operator on a node can raise or remove it.",
    ),
  ];

  const settings = (report) => [report.window_s, report.limit_bytes];
  const submit = async (values) => {
    requireUnchanged(settings(report), settings(await admin("change-history", { bucket })));

    const windowS = Math.round(values.days * DAY_S);
    const limitBytes = Math.ceil(values.gib * GIB);
    try {
      return await admin("change-history", { bucket, window_s: windowS, limit_bytes: limitBytes });
    } catch (error) {
      const isRaised = (limitBytes || Infinity) > (report.limit_bytes ?? Infinity);
      if (error.status !== 403 || !isRaised) throw error;

      // Replace the node's message, which refers to command-line flags.
      const message =
        "Nothing was saved. The console cannot raise or remove the limit, because a thief with a key " +
        "could then fill the cluster. " +
        `Run \`hamster history ${bucket} --limit ${limitBytes || "none"}\` on a node's machine.`;
      throw new Error(message, { cause: error });
    }
  };

  return h(
    ".stack",
    historyFacts(report),
    h(".actions", mayOperate() && edit("Set window", fields, submit, reload)),
  );
}
