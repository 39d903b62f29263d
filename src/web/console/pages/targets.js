// What notifications and replication share: their targets, and their progress on the overview and
// on a bucket's page.

import { admin, session } from "../lib/api.js";
import { bytes, counted, duration, number } from "../lib/format.js";
import {
  badge,
  button,
  card,
  dialog,
  field,
  h,
  input,
  meter,
  name,
  prose,
  select,
  table,
} from "../lib/ui.js";

const TONES = {
  active: "ok",
  removed: "plain",
  scanning: "plain",
  resynchronising: "warn",
  incomplete: "warn",
  failing: "error",
};
/** The status report has at most this many rules. */
const RULES_MAX = 100;
/** The number of failed versions that a dialog lists. */
const FAILURES_SHOWN = 100;
const UNITS = [
  ["d", 86400],
  ["h", 3600],
  ["min", 60],
];

function lag(ms) {
  if (ms === null) return "none";
  const seconds = ms / 1000;
  const [unit, size] = UNITS.find(([, size]) => seconds >= 2 * size) ?? ["s", 1];
  return `${Math.floor(seconds / size)} ${unit}`;
}

function problems({ replication, held, missed }) {
  return [
    replication?.failed > 0 && badge(`${number(replication.failed)} failed`, "warn"),
    held > 0 && badge(`${number(held)} held up`, "warn"),
    missed > 0 && badge(`${number(missed)} missed`, "warn"),
  ];
}

function scanOf({ replication }) {
  const scan = replication?.scan;
  if (!scan) return null;

  const versions = `${number(scan.done_versions)} of ${counted(scan.total_versions, "version")}`;
  const size = `${bytes(scan.done_bytes)} of ${bytes(scan.total_bytes)}`;
  const eta = scan.eta_seconds === null ? "" : `, about ${duration(scan.eta_seconds)} left`;

  // The bar is full only when both counts are.
  const fraction = Math.min(
    scan.done_versions / scan.total_versions,
    scan.total_bytes > 0 ? scan.done_bytes / scan.total_bytes : 1,
  );
  return [meter(fraction, "Scanned"), h("small.line", `Scanned ${versions} (${size})${eta}`)];
}

async function showFailures(rule) {
  const { copies } = await admin("list-failed-copies", { rule: rule.number });
  const shown = copies.slice(0, FAILURES_SHOWN);
  const item = (copy) =>
    h("li", name(copy.key), h("small.line", name(`Version ${copy.version_id}: ${copy.error}`)));
  const all = `\`hamster replication status ${rule.bucket} --limit ${rule.replication.failed}\``;
  await dialog("Versions that cannot be copied", [
    h("p", "They are retried from time to time."),
    h("ul", shown.map(item)),
    rule.replication.failed > shown.length && h("small", prose(`${all} lists all of them.`)),
  ]);
}

/** Shows the state of one rule in detail; nothing for a rule that has none. */
export function progressOf(rule) {
  if (!rule) return null;
  const { refused } = rule;
  const counts = `backlog ${number(rule.backlog)}, done ${number(rule.done)}`;
  return [
    h(
      ".actions",
      badge(rule.state ?? "unknown", TONES[rule.state]),
      problems(rule),
      rule.replication?.failed > 0 && button("Show failures", () => showFailures(rule)),
    ),
    h("small.line", `Lag ${lag(rule.lag_ms)}, ${counts}`),
    scanOf(rule),
    rule.last_error && h("small.problem", name(rule.last_error)),
    refused && h("small.problem", name(`${refused.event} of ${refused.key}: ${refused.error}`)),
  ];
}

/** Returns the state of a bucket's rules, which fit on one page. */
export const rulesOf = async (bucket) => (await admin("list-rules", { bucket })).rules;

/** Returns the targets of these kinds; null if the session may not list targets. */
export async function targetsOf(...kinds) {
  if (!session.level) return null;
  const { targets } = await admin("list-targets");
  return targets.filter((target) => kinds.includes(target.kind));
}

/** Lets the user choose one of `targets`, or else type a name. */
export function targetField(targets, chosen) {
  if (!targets) {
    const hint = "The name of a target that an administrator has opened to this bucket.";
    return field("Target", input("target", { required: true, value: chosen }), hint);
  }

  const options = targets.map((target) => [target.name, `${target.name} (${target.address})`]);
  // A disabled rule can outlive its target.
  if (chosen && !targets.some((target) => target.name === chosen))
    options.push([chosen, `${chosen} (does not exist)`]);
  return field("Target", select("target", options, chosen));
}

function row(rule) {
  const { replication } = rule;
  return [
    replication ? `${rule.bucket}/${replication.prefix}` : rule.bucket,
    replication ? `${rule.target}/${replication.replica}` : rule.target,
    replication ? `Replication (${replication.id})` : "Notifications",
    [badge(rule.state ?? "unknown", TONES[rule.state]), problems(rule), scanOf(rule)],
    lag(rule.lag_ms),
    number(rule.backlog),
    number(rule.done),
  ];
}

/**
 * A card with each rule and the age of its oldest undelivered change; nothing if there is no rule.
 */
export function rulesCard({ rules = [] }) {
  if (rules.length === 0) return null;
  const heads = [
    "Bucket",
    "Target",
    "Rule",
    "State",
    "Lag|number",
    "Backlog|number",
    "Done|number",
  ];
  return card(
    "Notifications and replication",
    h(
      "div",
      table(heads, rules.map(row)),
      rules.length >= RULES_MAX && h("small", "Only the rules that are furthest behind are shown."),
    ),
  );
}
