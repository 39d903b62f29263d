// A line chart of the last hour.

import { h, svg } from "./ui.js";

const WINDOW_MS = 3600000;
/** A longer pause between two samples is drawn as a gap. */
const GAP_MS = 25000;

/** Splits the samples wherever the chart has a gap. */
function splitAtGaps(samples) {
  const runs = [];
  let previous;
  for (const sample of samples) {
    if (previous && sample.at - previous.at < GAP_MS) runs.at(-1).push(sample);
    else runs.push([sample]);
    previous = sample;
  }
  return runs;
}

/**
 * Each of `samples` has a time `at`. Each of `series` is a label and the name of a field. The
 * vertical axis reaches at least to `least`.
 */
export function chart(samples, series, format, least) {
  const now = Date.now();
  const span = Math.min(WINDOW_MS, Math.max(60000, now - (samples[0]?.at ?? now)));
  const top = Math.max(
    least,
    ...samples.flatMap((sample) => series.map(([, field]) => sample[field] * 1.15)),
  );

  const runs = splitAtGaps(samples);
  const x = (sample) => (100 - ((now - sample.at) / span) * 100).toFixed(2);
  const draw = ([, field], index) =>
    runs.map((run) => {
      const points = run
        .map((sample) => `${x(sample)},${(100 - (sample[field] / top) * 100).toFixed(2)}`)
        .join(" ");
      return svg(
        "g",
        { class: `series${index}` },
        svg("polygon", { points: `${x(run[0])},100 ${points} ${x(run.at(-1))},100` }),
        svg("polyline", { points }),
      );
    });

  const latest = ([label, field], index) =>
    h(
      `span.series${index}`,
      h("i"),
      `${label} `,
      h("strong", format(samples.at(-1)?.[field] ?? 0)),
    );

  const plot = svg(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("path", { class: "rules", d: "M0 0H100M0 50H100M0 100H100" }),
    series.map(draw),
  );
  return h(
    "figure.chart",
    h("figcaption", series.map(latest)),
    h("small", format(top)),
    plot,
    h(".axis", h("small", `${Math.round(span / 60000)} min ago`), h("small", "now")),
  );
}
