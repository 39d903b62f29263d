// The settings of a bucket that are lists of rules: lifecycle and CORS.

import { parseXml, s3, setting, xml } from "./api.js";
import { bytes, counted, words } from "./format.js";
import { badge, checkbox, edit, field, h, input, name, notice, pairEditor, table } from "./ui.js";

const METHODS = ["GET", "HEAD", "PUT", "POST", "DELETE"];
const TAGS_MAX = 10;

export const count = (name, value, min = 1) => input(name, { type: "number", min, value });

/** An element with a value of a form; nothing if that is empty. */
const optional = (element, value) => value !== "" && xml(element, value);

/**
 * Shows the rules of a kind, and lets the user change them. `kind.form(rule)` returns the `fields`
 * for a rule or a new one, and how to `build` it from their values.
 */
async function ruleList(kind, bucket, mayChange, reload) {
  const request = { bucket, [kind.parameter]: "" };
  const load = async () => (await setting(request))?.xml.children ?? [];
  // The rules are read again for each change, so that one made meanwhile is not lost.
  const replace = async (old, ...added) => {
    const all = await load();
    const index = old ? all.findIndex((rule) => String(rule) === String(old)) : all.length;
    if (index < 0) throw new Error("Somebody has changed this rule meanwhile. Reload the page.");
    const next = all.map(kind.normalise).toSpliced(index, 1, ...added);
    if (next.length > 0) await s3("PUT", request, xml(kind.root, next));
    else await s3("DELETE", request);
  };
  const editor = (text, rule, title) => {
    let form;
    const fields = () => {
      form = kind.form(rule);
      return form.fields;
    };
    return edit(text, fields, (values) => replace(rule, form.build(values)), reload, { title });
  };
  const remover = (rule) =>
    edit(
      "Remove",
      () => h("p", "The rule no longer applies."),
      () => replace(rule),
      reload,
      { title: "Remove the rule?", danger: true },
    );
  const row = (rule) => [
    ...kind.describe(rule),
    mayChange && h(".actions", editor("Edit", rule, "Edit rule"), remover(rule)),
  ];
  const all = await load();
  return h(
    ".stack",
    all.length > 0 ? table([...kind.columns, "|number"], all.map(row)) : h("p.muted", kind.none),
    mayChange && h(".actions", editor("Add rule", undefined, "Add rule")),
  );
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
    notice("warn", "A rule also applies to existing objects, and may delete them at once."),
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

const LIFECYCLE = {
  parameter: "lifecycle",
  root: "LifecycleConfiguration",
  columns: ["Rule", "Applies to", "Actions"],
  none: "No rules: nothing expires.",
  describe: describeLifecycle,
  form: lifecycleForm,
  // A rule of the older form has a prefix without a filter, and the forms cannot be mixed.
  normalise: (rule) =>
    xml(
      "Rule",
      rule.children.map((child) => (child.name === "Prefix" ? xml("Filter", child) : child)),
    ),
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
  root: "CORSConfiguration",
  columns: ["Origins", "Methods", "Headers|wide"],
  none: "No rules: scripts on other sites can use this bucket only if the cluster has a default.",
  describe: (rule) =>
    ["AllowedOrigin", "AllowedMethod", "AllowedHeader"].map((element) =>
      name(listed(rule, element).join(", ")),
    ),
  form: corsForm,
  normalise: (rule) => rule,
};

export const lifecycle = ({ bucket, may }, reload) =>
  ruleList(LIFECYCLE, bucket, may("PutLifecycleConfiguration"), reload);

export const cors = ({ bucket, may }, reload) =>
  ruleList(CORS, bucket, may("PutBucketCORS"), reload);
