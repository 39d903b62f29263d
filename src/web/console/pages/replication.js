// The replication rules of a bucket.

import { mayOperate, parseXml, s3, xml } from "../lib/api.js";
import { counted } from "../lib/format.js";
import { others, ruleList } from "./rules.js";
import { progressOf, rulesOf, targetField, targetsOf } from "./targets.js";
import { badge, checkbox, field, h, input, name, notice, prose } from "../lib/ui.js";

const BUCKET_ARN = "arn:aws:s3:::";
/**
 * A rule whose name ends with this suffix deletes versions. The AWS SDKs drop `DeleteReplication`,
 * but keep the name.
 */
const DELETES_SUFFIX = "+delete-versions";

const status = (isEnabled) => xml("Status", isEnabled ? "Enabled" : "Disabled");

function settingsOf(rule) {
  const markers = rule.get("DeleteMarkerReplication", "Status");
  return {
    id: rule.get("ID"),
    isEnabled: rule.get("Status") === "Enabled",
    prefix: (rule.find("Filter", "And") ?? rule.find("Filter") ?? rule).get("Prefix") ?? "",
    target: rule.get("Destination", "Account"),
    replica: rule.get("Destination", "Bucket").slice(BUCKET_ARN.length),
    // Only a rule of the older form, which has no filter, copies delete markers by default.
    copiesMarkers: markers ? markers === "Enabled" : !rule.find("Filter"),
    deletesVersions: rule.get("DeleteReplication", "Status") === "Enabled",
  };
}

const targetOf = (role) => role.split(":role/").at(-1);

/**
 * Returns the rules, each with an explicit target. A rule without one gets the configuration's
 * `Role`.
 */
function rulesIn(configuration) {
  const target = targetOf(configuration.get("Role"));
  return configuration.all("Rule").map((rule) => {
    const destination = rule.find("Destination");
    if (destination.find("Account")) return rule;
    const explicit = xml("Destination", destination.children, xml("Account", target));
    return parseXml(String(xml("Rule", others(rule, "Destination"), explicit)));
  });
}

/** Leaves out an `Account` that only repeats the `Role`, because S3 would keep it. */
function withoutDefaultTarget(rule, role) {
  const destination = rule.find("Destination");
  if (destination.get("Account") !== targetOf(role)) return rule;
  const implicit = xml("Destination", others(destination, "Account"));
  return xml("Rule", others(rule, "Destination"), implicit);
}

function save(request, rules, configuration) {
  if (rules.length === 0) return s3("DELETE", request);
  const role = configuration ? configuration.get("Role") : settingsOf(rules[0]).target;
  const rest = configuration ? others(configuration, "Rule") : xml("Role", role);
  const plain = rules.map((rule) => withoutDefaultTarget(rule, role));
  return s3("PUT", request, xml("ReplicationConfiguration", rest, plain));
}

const reportOf = (rule, reports) =>
  reports?.find(
    (report) => report.replication?.id === rule.get("ID") && report.state !== "removed",
  );

function describe(rule, reports) {
  const { id, isEnabled, prefix, target, replica, copiesMarkers, deletesVersions } =
    settingsOf(rule);
  return [
    [name(id), !isEnabled && [" ", badge("disabled")], h("small.line", `to ${target}/${replica}`)],
    [
      name(prefix ? `prefix ${prefix}` : "all objects"),
      h("small.line", copiesMarkers ? "with delete markers" : "without delete markers"),
      deletesVersions && badge("deletes versions", "warn"),
    ],
    ...(reports ? [progressOf(reportOf(rule, reports))] : []),
  ];
}

async function form(rule, bucket) {
  const old = rule ? settingsOf(rule) : { isEnabled: true, copiesMarkers: true, replica: bucket };
  const targets = await targetsOf("s3");
  if (targets.length === 0 && !rule) {
    const command = "hamster target add NAME --s3 URL --access-key-id ID --secret-file FILE";
    const advice = `There is no S3 target yet. Add the other site with \`${command}\`.`;
    return { fields: notice("warn", prose(advice)) };
  }

  const shownId = old.id?.endsWith(DELETES_SUFFIX)
    ? old.id.slice(0, -DELETES_SUFFIX.length)
    : old.id;
  const fields = [
    field("Name", input("id", { required: old.id !== DELETES_SUFFIX, value: shownId })),
    checkbox("enabled", "Enabled", old.isEnabled),
    field("Prefix", input("prefix", { value: old.prefix }), "Empty for all objects."),
    h(
      ".pair",
      targetField(targets, old.target),
      field("Bucket at the target", input("replica", { required: true, value: old.replica })),
    ),
    checkbox(
      "markers",
      "Copy delete markers, which hide objects at the replica too",
      old.copiesMarkers,
    ),
    checkbox(
      "deletes",
      "Delete versions at the replica when they are deleted here",
      old.deletesVersions,
    ),
    h("small", "A rule copies the existing versions first. This bucket needs versioning."),
  ];

  const build = (values) => {
    const hasSuffix = values.deletes && (shownId !== old.id || !old.deletesVersions);
    const destination = rule?.find("Destination");
    return xml(
      "Rule",
      xml("ID", values.id, hasSuffix ? DELETES_SUFFIX : ""),
      status(values.enabled),
      xml("Filter", xml("Prefix", values.prefix), others(rule?.find("Filter"), "Prefix", "And")),
      xml(
        "Destination",
        xml("Bucket", BUCKET_ARN, values.replica.trim()),
        xml("Account", values.target),
        others(destination, "Bucket", "Account"),
      ),
      xml("DeleteMarkerReplication", status(values.markers)),
      xml("DeleteReplication", status(values.deletes)),
      others(rule, ...EDITED),
    );
  };

  return { fields, build };
}

/** The elements of a rule that the form replaces. */
const EDITED = [
  "ID",
  "Status",
  "Prefix",
  "Filter",
  "Destination",
  "DeleteMarkerReplication",
  "DeleteReplication",
];

/** Says what a rule has yet to copy, if anything. */
async function arrears(rule, bucket) {
  let report;
  try {
    report = reportOf(rule, await rulesOf(bucket));
  } catch (error) {
    return `The rule may be behind. Its state is unknown: ${error.message}`;
  }
  if (!report) return "The rule may be behind. Its state is unknown.";

  const { state, backlog, missed, replication } = report;
  const reasons = [
    state !== "active" && `it is ${state}`,
    backlog > 0 && `it has a backlog of ${counted(backlog, "change")}`,
    missed > 0 && `it has missed ${counted(missed, "change")}`,
    replication.failed > 0 && `it cannot copy ${counted(replication.failed, "version")}`,
  ].filter(Boolean);
  return reasons.length > 0 && `The rule is behind: ${reasons.join(", and ")}.`;
}

/** Returns what may be lost if `rule` becomes `replacement`. Either may be absent. */
async function risks(rule, replacement, bucket) {
  const [old, next] = [rule, replacement].map((element) => element && settingsOf(element));
  const continues =
    old?.isEnabled &&
    next?.isEnabled &&
    ["target", "replica", "prefix", "copiesMarkers"].every((key) => old[key] === next[key]);
  const behind = old?.isEnabled && !continues && (await arrears(rule, bucket));
  const beginsToDelete =
    next?.isEnabled && next.deletesVersions && !(continues && old.deletesVersions);

  return [
    behind &&
      `${behind} What it has not copied may never reach ${old.target}/${old.replica}. ` +
        "A later rule copies missing versions, but does not catch up on deletions.",
    beginsToDelete &&
      `Each version that a client deletes here will be permanently deleted at ${next.target}/${next.replica}, ` +
        "and legal holds there can be released. The replica then no longer protects you from mistakes or ransomware.",
  ].filter(Boolean);
}

const REPLICATION = {
  parameter: "replication",
  columns: ["Rule", "Applies to"],
  none: "No rules: nothing is copied to another site.",
  removal: "Copying stops immediately. The replica keeps what it has.",
  rulesIn,
  save,
  describe,
  form,
  risks,
  reports: rulesOf,
};

export const replication = ({ bucket, may }, reload) =>
  ruleList(REPLICATION, bucket, mayOperate() && may("PutReplicationConfiguration"), reload);
