// Shows and edits the settings of a bucket that are lists of rules, and describes two of them:
// lifecycle and CORS.

import { parseXml, s3, session, setting, xml } from "../lib/api.js";
import { bytes, counted, words } from "../lib/format.js";
import {
  badge,
  button,
  checkbox,
  dialog,
  field,
  h,
  input,
  name,
  notice,
  pairEditor,
  poll,
  prose,
  refresh,
  table,
  toast,
} from "../lib/ui.js";

const METHODS = ["GET", "HEAD", "PUT", "POST", "DELETE"];
const TAGS_MAX = 10;

export const count = (name, value, min = 1) => input(name, { type: "number", min, value });

/** Returns an XML element with a value from a form; nothing if the value is empty. */
const optional = (element, value) => value !== "" && xml(element, value);

/**
 * Returns an element's children except those with these names, so that a form preserves the
 * elements that it does not edit.
 */
export const others = (element, ...names) =>
  element?.children.filter((child) => !names.includes(child.name)) ?? [];

/** The `save` of a setting that has nothing but its rules. */
const saveIn = (root) => (request, rules) =>
  rules.length > 0 ? s3("PUT", request, xml(root, rules)) : s3("DELETE", request);

const warnings = (risks) => risks.map((risk) => notice("warn", risk));

/**
 * Shows the rules of a kind, and lets the user change them. A kind has these functions:
 * - `rulesIn(configuration)` returns the rules, and `save(request, rules, configuration)` replaces them.
 * - `describe(rule, reports)` returns the cells of a row.
 * - `form(rule, bucket)` returns the `fields` for a rule or a new one, and how to `build` it from
 *   their values. Without `build`, the fields say why there can be no rule.
 * - `risks(rule, replacement, bucket)`, if present, returns the texts to which the user must agree.
 * - `reports(bucket)`, if present, returns the state of the rules, which administrators see.
 */
export async function ruleList(kind, bucket, mayChange, reload) {
  const request = { bucket, [kind.parameter]: "" };
  const load = async () => {
    const configuration = (await setting(request))?.xml;
    return { configuration, rules: configuration ? kind.rulesIn(configuration) : [] };
  };

  // The rules are read again before each change, so that a concurrent change is not lost.
  const replace = async (old, ...added) => {
    const { configuration, rules } = await load();
    const index = old ? rules.findIndex((rule) => String(rule) === String(old)) : rules.length;
    if (index < 0) throw new Error("Somebody has changed this rule meanwhile. Reload the page.");
    await kind.save(request, rules.toSpliced(index, 1, ...added), configuration);
  };

  const risksOf = async (rule, replacement) =>
    (await kind.risks?.(rule, replacement, bucket)) ?? [];
  const change = async (title, content, options) => {
    if (!(await dialog(title, content, options))) return;
    toast("Saved");
    await reload();
  };

  const editRule = async (rule, title) => {
    const { fields, build } = await kind.form(rule, bucket);
    const submit = async (values) => {
      const built = parseXml(String(build(values)));
      const risks = await risksOf(rule, built);
      const consent = { action: "Save anyway", danger: true };
      if (risks.length > 0 && !(await dialog("Save the rule?", warnings(risks), consent)))
        throw new Error("Nothing was saved.");
      await replace(rule, built);
    };
    await change(title, fields, build && { action: "Save", submit });
  };

  const removeRule = async (rule) => {
    const effect = h("p", kind.removal ?? "The rule no longer applies.");
    await change("Remove the rule?", [effect, warnings(await risksOf(rule))], {
      action: "Remove",
      danger: true,
      submit: () => replace(rule),
    });
  };

  const actions = (rule) =>
    h(
      ".actions",
      button("Edit", () => editRule(rule, "Edit rule")),
      button("Remove", () => removeRule(rule), "danger"),
    );

  const { rules } = await load();
  const list = (reports) =>
    table(
      [...kind.columns, ...(reports ? ["State"] : []), "|number"],
      rules.map((rule) => [...kind.describe(rule, reports), mayChange && actions(rule)]),
    );
  const element = h(".stack", rules.length > 0 ? list() : h("p.muted", kind.none));

  if (kind.reports && session.level && rules.length > 0) {
    poll(element, async () => {
      try {
        refresh(element, list(await kind.reports(bucket)));
      } catch (error) {
        refresh(
          element,
          list(),
          notice("error", "The rules' state is unknown: ", prose(error.message)),
        );
      }
    });
  }

  const add = button("Add rule", () => editRule(undefined, "Add rule"));
  return h(".stack", element, mayChange && h(".actions", add));
}

const filterOf = (rule) => rule?.find("Filter", "And") ?? rule?.find("Filter") ?? rule;

function describeLifecycle(rule) {
  const filter = filterOf(rule);
  const size = (word, element) =>
    filter.get(element) && `${word} ${bytes(Number(filter.get(element)))}`;
  const conditions = [
    filter.get("Prefix") && `prefix ${filter.get("Prefix")}`,
    ...filter.all("Tag").map((tag) => `tag ${tag.get("Key")}=${tag.get("Value")}`),
    size("above", "ObjectSizeGreaterThan"),
    size("below", "ObjectSizeLessThan"),
  ];

  const after = (text, ...path) =>
    rule.get(...path) && `${text} after ${counted(Number(rule.get(...path)), "day")}`;
  const kept = rule.get("NoncurrentVersionExpiration", "NewerNoncurrentVersions");
  const oldVersions = `Delete old versions${kept ? ` beyond the newest ${kept}` : ""}`;
  const actions = [
    after("Expire objects", "Expiration", "Days"),
    rule.get("Expiration", "Date") &&
      `Expire objects on ${rule.get("Expiration", "Date").slice(0, 10)}`,
    rule.get("Expiration", "ExpiredObjectDeleteMarker") === "true" && "Remove lone delete markers",
    after(oldVersions, "NoncurrentVersionExpiration", "NoncurrentDays") ?? (kept && oldVersions),
    after("Abort uploads", "AbortIncompleteMultipartUpload", "DaysAfterInitiation"),
  ];

  return [
    [name(rule.get("ID") ?? ""), rule.get("Status") !== "Enabled" && [" ", badge("disabled")]],
    name(conditions.filter(Boolean).join(", ") || "all objects"),
    actions.filter(Boolean).map((text) => h("div", text)),
  ];
}

/** The form has every element that a rule can have, so saving it loses nothing. */
function lifecycleForm(rule) {
  const filter = filterOf(rule);
  const old = (element) => rule?.get("NoncurrentVersionExpiration", element);
  const pairs = filter?.all("Tag").map((tag) => [tag.get("Key"), tag.get("Value") ?? ""]);
  const tags = pairEditor("tag", pairs ?? [], TAGS_MAX);
  const date = rule?.get("Expiration", "Date")?.slice(0, 10);
  const fields = [
    field("Name", input("id", { required: true, value: rule?.get("ID") })),
    checkbox("enabled", "Enabled", rule?.get("Status") !== "Disabled"),
    field("Prefix", input("prefix", { value: filter?.get("Prefix") }), "Empty for all objects."),
    h(
      "details",
      { open: filter?.all("Tag", "ObjectSizeGreaterThan", "ObjectSizeLessThan").length > 0 },
      h("summary", "Only objects with tags or sizes"),
      h(
        ".stack",
        tags.element,
        h(
          ".pair",
          field("Larger than, in bytes", count("larger", filter?.get("ObjectSizeGreaterThan"), 0)),
          field("Smaller than, in bytes", count("smaller", filter?.get("ObjectSizeLessThan"), 0)),
        ),
      ),
    ),
    h(
      ".pair",
      field("Expire objects after days", count("days", rule?.get("Expiration", "Days"))),
      field("Or on the date", input("date", { type: "date", value: date })),
      field("Delete old versions after days", count("noncurrent", old("NoncurrentDays"))),
      field("But keep the newest", count("kept", old("NewerNoncurrentVersions"))),
    ),
    field(
      "Abort incomplete uploads after days",
      count("uploads", rule?.get("AbortIncompleteMultipartUpload", "DaysAfterInitiation")),
    ),
    checkbox(
      "markers",
      "Remove delete markers that have no versions left",
      rule?.get("Expiration", "ExpiredObjectDeleteMarker") === "true",
    ),
    checkbox(
      "everything",
      "Without a prefix, tag or size, let the rule delete in the whole bucket",
    ),
    notice("warn", "A rule also applies to existing objects, and may delete them immediately."),
  ];

  const build = (values) => {
    const built = lifecycleRule(values, tags.pairs());
    const deletions = unlimitedDeletions(parseXml(String(built)));
    const earlier = rule ? unlimitedDeletions(rule) : [];
    if (deletions.some((deletion) => !earlier.includes(deletion)) && !values.everything)
      throw new Error("This rule would delete in the whole bucket. Limit it, or confirm that.");
    return built;
  };
  return { fields, build };
}

/** Returns a text for each way in which a rule deletes versions in the whole bucket. */
function unlimitedDeletions(rule) {
  const filter = filterOf(rule);
  const isLimited =
    filter.get("Prefix") ||
    Number(filter.get("ObjectSizeGreaterThan")) > 0 ||
    filter.all("Tag", "ObjectSizeLessThan").length > 0;
  if (isLimited || rule.get("Status") !== "Enabled") return [];

  const paths = [["Expiration", "Days"], ["Expiration", "Date"], ["NoncurrentVersionExpiration"]];
  return paths
    .map((path) => rule.find(...path))
    .filter(Boolean)
    .map(String);
}

function lifecycleRule(values, tags) {
  const group = (element, ...children) => children.some(Boolean) && xml(element, children);
  const conditions = [
    optional("Prefix", values.prefix),
    ...tags.map(([key, value]) => xml("Tag", xml("Key", key), xml("Value", value))),
    optional("ObjectSizeGreaterThan", values.larger),
    optional("ObjectSizeLessThan", values.smaller),
  ].filter(Boolean);

  return xml(
    "Rule",
    xml("ID", values.id),
    xml("Status", values.enabled ? "Enabled" : "Disabled"),
    xml("Filter", conditions.length > 1 ? xml("And", conditions) : conditions),
    group(
      "Expiration",
      optional("Days", values.days),
      optional("Date", values.date && `${values.date}T00:00:00Z`),
      optional("ExpiredObjectDeleteMarker", values.markers ? "true" : ""),
    ),
    group(
      "NoncurrentVersionExpiration",
      optional("NoncurrentDays", values.noncurrent),
      optional("NewerNoncurrentVersions", values.kept),
    ),
    group("AbortIncompleteMultipartUpload", optional("DaysAfterInitiation", values.uploads)),
  );
}

/**
 * Wraps the prefix of a rule of the older form in a filter, because the two forms cannot be mixed.
 */
function withFilter(rule) {
  const wrap = (child) => (child.name === "Prefix" ? xml("Filter", child) : child);
  return parseXml(String(xml("Rule", rule.children.map(wrap))));
}

const LIFECYCLE = {
  parameter: "lifecycle",
  columns: ["Rule", "Applies to", "Actions"],
  none: "No rules: nothing expires.",
  describe: describeLifecycle,
  form: lifecycleForm,
  rulesIn: (configuration) => configuration.children.map(withFilter),
  save: saveIn("LifecycleConfiguration"),
};

const listed = (rule, element) => rule?.all(element).map((value) => value.text);

function corsForm(rule) {
  const list = (field, element, fallback, attributes) =>
    input(field, { value: listed(rule, element)?.join(", ") ?? fallback, ...attributes });
  const methods = listed(rule, "AllowedMethod") ?? ["GET"];
  const fields = [
    field(
      "Origins",
      list("origins", "AllowedOrigin", "", {
        required: true,
        placeholder: "https://app.example.com",
      }),
      "Separated by commas.",
    ),
    h(
      "fieldset",
      h("legend", "Methods"),
      METHODS.map((method) => checkbox(method, method, methods.includes(method))),
    ),
    field("Allowed headers", list("allowed", "AllowedHeader", "*")),
    field("Exposed headers", list("exposed", "ExposeHeader", "ETag")),
    field("Browsers may cache the answer for seconds", count("age", rule?.get("MaxAgeSeconds"), 0)),
  ];

  const build = (values) =>
    xml(
      "CORSRule",
      rule?.find("ID"),
      words(values.origins).map((origin) => xml("AllowedOrigin", origin)),
      METHODS.filter((method) => values[method]).map((method) => xml("AllowedMethod", method)),
      words(values.allowed).map((header) => xml("AllowedHeader", header)),
      words(values.exposed).map((header) => xml("ExposeHeader", header)),
      optional("MaxAgeSeconds", values.age),
    );
  return { fields, build };
}

const CORS = {
  parameter: "cors",
  columns: ["Origins", "Methods", "Headers|wide"],
  none: "No rules: scripts on other sites can use this bucket only if the cluster has a default.",
  describe: (rule) =>
    ["AllowedOrigin", "AllowedMethod", "AllowedHeader"].map((element) =>
      name(listed(rule, element).join(", ")),
    ),
  form: corsForm,
  rulesIn: (configuration) => configuration.children,
  save: saveIn("CORSConfiguration"),
};

export const lifecycle = ({ bucket, may }, reload) =>
  ruleList(LIFECYCLE, bucket, may("PutLifecycleConfiguration"), reload);

export const cors = ({ bucket, may }, reload) =>
  ruleList(CORS, bucket, may("PutBucketCORS"), reload);
