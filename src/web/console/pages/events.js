// The notification rules of a bucket.

import { s3, xml } from "../lib/api.js";
import { others, ruleList } from "./rules.js";
import { progressOf, rulesOf, targetField, targetsOf } from "./targets.js";
import { checkbox, field, h, input, name, notice, prose } from "../lib/ui.js";

/**
 * The events that the form offers. The form also shows any other events that a rule already has.
 */
const EVENTS = new Map([
  ["s3:ObjectCreated:*", "Created"],
  ["s3:ObjectRemoved:*", "Deleted"],
  ["s3:LifecycleExpiration:*", "Expired"],
  ["s3:ObjectTagging:*", "Tags changed"],
  ["s3:ObjectAcl:*", "ACL changed"],
  ["s3:ObjectRetention:*", "Retention changed"],
  ["s3:ObjectLegalHold:*", "Legal hold changed"],
]);
const FILTERS = ["prefix", "suffix"];

const labelOf = (event) => EVENTS.get(event) ?? event;
const eventsOf = (rule) => rule.all("Event").map((event) => event.text);

/** A `QueueConfiguration` has the ARN in its `Queue`, and so on. */
const arnElement = (rule) => rule?.name.replace(/Configuration$/, "") ?? "Queue";

function targetOf(rule) {
  const parts = rule.get(arnElement(rule)).split(":");
  return parts[1] === "minio" ? parts[4] : parts.at(-1);
}

const filterRule = (rule, kind) =>
  rule?.find("Filter", "S3Key")?.children.find((part) => part.get("Name") === kind);

/** Returns the prefix or the suffix, which is URL-encoded in the rule. */
function filterOf(rule, kind) {
  const encoded = filterRule(rule, kind)?.get("Value") ?? "";
  return new URLSearchParams(`value=${encoded.replaceAll("&", "%26")}`).get("value");
}

const encode = (text) => encodeURIComponent(text).replaceAll("%2F", "/").replaceAll("%20", "+");

function describe(rule, reports) {
  const target = targetOf(rule);
  const report = reports?.find((found) => !found.replication && found.target === target);
  const conditions = FILTERS.filter((kind) => filterOf(rule, kind)).map(
    (kind) => `${kind} ${filterOf(rule, kind)}`,
  );
  return [
    [name(rule.get("Id")), h("small.line", `to ${target}`)],
    [
      name(conditions.join(", ") || "all objects"),
      h("small.line", name(eventsOf(rule).map(labelOf).join(", "))),
    ],
    ...(reports ? [progressOf(report)] : []),
  ];
}

async function form(rule) {
  const targets = await targetsOf("webhook", "kafka");
  if (targets?.length === 0 && !rule) {
    const command = "hamster target add NAME --webhook URL";
    const advice = `There is no webhook or Kafka target yet. Add one with \`${command}\`.`;
    return { fields: notice("warn", prose(advice)) };
  }

  const target = rule && targetOf(rule);
  const chosen = rule ? eventsOf(rule) : ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"];
  const offered = [...new Set([...EVENTS.keys(), ...chosen])];
  const fields = [
    field("Name", input("id", { required: true, value: rule?.get("Id") })),
    targetField(targets, target),
    h(
      "fieldset",
      h("legend", "Events"),
      offered.map((event) => checkbox(event, labelOf(event), chosen.includes(event))),
    ),
    h(
      ".pair",
      field("Prefix", input("prefix", { value: filterOf(rule, "prefix") })),
      field("Suffix", input("suffix", { value: filterOf(rule, "suffix") })),
    ),
    h("small", "Type them as they are in the keys, or leave them empty for all objects."),
  ];

  const build = (values) => {
    const element = arnElement(rule);
    const arn =
      values.target === target
        ? rule.get(element)
        : (targets?.find((found) => found.name === values.target).arn ??
          `arn:aws:sqs:::${values.target.trim()}`);

    const filters = FILTERS.map((kind) =>
      values[kind] === filterOf(rule, kind)
        ? filterRule(rule, kind)
        : xml("FilterRule", xml("Name", kind), xml("Value", encode(values[kind]))),
    );
    const filter = rule?.find("Filter");
    const otherFilters = filter
      ?.find("S3Key")
      ?.children.filter((part) => !FILTERS.includes(part.get("Name")));

    return xml(
      `${element}Configuration`,
      xml("Id", values.id),
      xml(element, arn),
      offered.filter((event) => values[event]).map((event) => xml("Event", event)),
      xml("Filter", xml("S3Key", filters, otherFilters), others(filter, "S3Key")),
      others(rule, "Id", element, "Event", "Filter"),
    );
  };

  return { fields, build };
}

const isRule = (element) => Boolean(element.find("Event"));

function save(request, rules, configuration) {
  const rest = configuration.children.filter((element) => !isRule(element));
  return s3("PUT", request, xml("NotificationConfiguration", rules, rest));
}

const NOTIFICATIONS = {
  parameter: "notification",
  columns: ["Rule", "Applies to"],
  none: "No rules: no events are sent.",
  removal: "Later changes cause no events. The events so far are still delivered.",
  rulesIn: (configuration) => configuration.children.filter(isRule),
  save,
  describe,
  form,
  reports: rulesOf,
};

export const events = ({ bucket, may }, reload) =>
  ruleList(NOTIFICATIONS, bucket, may("PutBucketNotification"), reload);
