// The progress of notifications and replication, on the overview.

import { number } from "./format.js";
import { badge, card, h, table } from "./ui.js";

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

function problems({ replication, missed }) {
  return [
    replication?.failed > 0 && badge(`${number(replication.failed)} failed`, "warn"),
    missed > 0 && badge(`${number(missed)} missed`, "warn"),
  ];
}

function row(rule) {
  const { replication } = rule;
  return [
    replication ? `${rule.bucket}/${replication.prefix}` : rule.bucket,
    replication ? `${rule.target}/${replication.replica}` : rule.target,
    replication ? `Replication (${replication.id})` : "Notifications",
    [badge(rule.state ?? "unknown", TONES[rule.state]), problems(rule)],
    lag(rule.lag_ms),
    number(rule.backlog),
    number(rule.done),
  ];
}

/** A card with each rule and the age of the oldest change that its target lacks; nothing if there is no rule. */
export function rulesCard({ rules = [] }) {
  if (rules.length === 0) return null;
  const heads = ["Bucket", "Target", "Rule", "State", "Lag|number", "Backlog|number", "Done|number"];
  return card(
    "Notifications and replication",
    h(
      "div",
      table(heads, rules.map(row)),
      rules.length >= RULES_MAX && h("small", "Only the rules that are furthest behind are shown."),
    ),
  );
}
