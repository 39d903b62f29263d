// The settings of a bucket. Each card loads and fails by itself, because a key may have the right
// to only some of them.

import { admin, mayOperate, orNull, s3, session, setting, xml } from "./api.js";
import { bucketHeader, quotaUse } from "./buckets.js";
import { bytes, counted, href, number } from "./format.js";
import {
  badge,
  button,
  card,
  checkbox,
  dialog,
  editor,
  facts,
  field,
  h,
  input,
  lazy,
  name,
  notice,
  select,
  table,
  toast,
} from "./ui.js";

export const MODES = [
  ["", "None"],
  ["GOVERNANCE", "Governance: a key with permission can lift it"],
  ["COMPLIANCE", "Compliance: nobody can lift it"],
];
const GIB = 1 << 30;

const body = (content, ...actions) => h(".stack", content, h(".actions", actions));
const count = (name, value) => input(name, { type: "number", min: 1, value });

/** A button that opens a form, and reloads the card after it was saved. */
export function edit(
  text,
  fields,
  submit,
  reload,
  { title = text, danger = false, action = danger ? text : "Save" } = {},
) {
  const open = async () => {
    if (!(await dialog(title, fields(), { action, submit, danger }))) return;
    toast("Saved");
    await reload();
  };
  return button(text, open, danger ? "danger" : "plain");
}

async function usage({ bucket }, reload) {
  const report = await admin("change-quota", { bucket });
  const fields = () => [
    field(
      "Size limit in GiB",
      input("gib", {
        type: "number",
        min: 0,
        step: "any",
        value: report.quota_bytes && report.quota_bytes / GIB,
      }),
      "Empty for no limit.",
    ),
    field("Limit of objects", count("objects", report.quota_objects), "Every version counts."),
  ];
  const submit = (values) =>
    admin("change-quota", {
      bucket,
      bytes: Math.ceil(values.gib * GIB),
      objects: Number(values.objects),
    });
  return body(usageFacts(report), mayOperate() && edit("Set quota", fields, submit, reload));
}

function usageFacts(report) {
  if (report.objects == null) return h("p", "The bucket is being counted.");
  return facts([
    ["Objects", number(report.objects)],
    ["Size", bytes(report.bytes)],
    ["Open uploads", bytes(report.upload_bytes)],
    ["Quota", quotaUse(report)],
  ]);
}

async function versioning({ bucket }, reload) {
  const status = (await s3("GET", { bucket, versioning: "" })).xml.get("Status");
  const [next, text, effect] =
    status === "Enabled"
      ? [
          "Suspended",
          "Suspend versioning",
          "Existing versions are kept. New writes to the same key overwrite each other.",
        ]
      : [
          "Enabled",
          "Enable versioning",
          "Every write and delete keeps the earlier version. Versioning can be suspended later, but not turned off.",
        ];
  const submit = () =>
    s3("PUT", { bucket, versioning: "" }, xml("VersioningConfiguration", xml("Status", next)));
  return body(
    h("p", badge(status ?? "Off", status === "Enabled" ? "ok" : "plain")),
    edit(text, () => h("p", effect), submit, reload, { action: text }),
  );
}

async function lock({ bucket }, reload) {
  const current = await setting({ bucket, "object-lock": "" });
  const rule = current?.xml.find("Rule", "DefaultRetention");
  const unit = rule?.find("Years") ? "Years" : "Days";
  const period = rule?.get(unit);
  const fields = () => [
    !current && notice("warn", "Object Lock needs versioning, and cannot be turned off again."),
    field("Default retention of new versions", select("mode", MODES, rule?.get("Mode"))),
    field(unit, count("period", period)),
  ];
  const submit = ({ mode, period }) =>
    s3(
      "PUT",
      { bucket, "object-lock": "" },
      xml(
        "ObjectLockConfiguration",
        xml("ObjectLockEnabled", "Enabled"),
        mode !== "" && xml("Rule", xml("DefaultRetention", xml("Mode", mode), xml(unit, period))),
      ),
    );
  const retention = rule
    ? `${rule.get("Mode").toLowerCase()}, ${counted(Number(period), unit.toLowerCase().slice(0, -1))}`
    : "none";
  return body(
    h(
      "p",
      badge(current ? "Enabled" : "Off", current ? "ok" : "plain"),
      current && ` Default retention: ${retention}`,
    ),
    edit(current ? "Set default retention" : "Enable Object Lock", fields, submit, reload),
  );
}

/** A setting that is a list of rules. Rules that the form cannot express are kept as they are. */
async function rules({ bucket, parameter, root, columns, describe, none, fields, build }, reload) {
  const load = async () => (await setting({ bucket, [parameter]: "" }))?.xml.children ?? [];
  // The rules are read again for each change, so that one made meanwhile is not lost.
  const save = async (change) => {
    const next = change(await load());
    if (next.length > 0) await s3("PUT", { bucket, [parameter]: "" }, xml(root, next));
    else await s3("DELETE", { bucket, [parameter]: "" });
  };
  const remove = (rule) =>
    edit(
      "Remove",
      () => h("p", "The rule no longer applies."),
      () => save((all) => all.filter((other) => String(other) !== String(rule))),
      reload,
      { title: "Remove the rule?", danger: true },
    );
  const all = await load();
  return body(
    all.length > 0
      ? table(
          [...columns, "|number"],
          all.map((rule) => [...describe(rule), remove(rule)]),
        )
      : h("p.muted", none),
    edit("Add rule", fields, (values) => save((all) => [...all, build(values)]), reload),
  );
}

function describeLifecycle(rule) {
  const filter = rule.find("Filter", "And") ?? rule.find("Filter") ?? rule;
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
  const actions = [
    after("Expire objects", "Expiration", "Days"),
    rule.get("Expiration", "Date") &&
      `Expire objects on ${rule.get("Expiration", "Date").slice(0, 10)}`,
    rule.get("Expiration", "ExpiredObjectDeleteMarker") === "true" && "Remove lone delete markers",
    after(
      `Delete old versions${kept ? ` beyond the newest ${kept}` : ""}`,
      "NoncurrentVersionExpiration",
      "NoncurrentDays",
    ),
    after("Abort uploads", "AbortIncompleteMultipartUpload", "DaysAfterInitiation"),
  ];
  return [
    [name(rule.get("ID") ?? ""), rule.get("Status") !== "Enabled" && [" ", badge("disabled")]],
    name(conditions.filter(Boolean).join(", ") || "all objects"),
    actions.filter(Boolean).map((text) => h("div", text)),
  ];
}

const lifecycle = ({ bucket }, reload) =>
  rules(
    {
      bucket,
      parameter: "lifecycle",
      root: "LifecycleConfiguration",
      columns: ["Rule", "Applies to", "Actions"],
      describe: describeLifecycle,
      none: "No rules: nothing expires.",
      fields: () => [
        field("Name", input("id", { required: true })),
        field("Prefix", input("prefix"), "Empty for all objects."),
        field("Expire objects after days", count("days")),
        field("Delete old versions after days", count("noncurrent")),
        field("Abort incomplete uploads after days", count("uploads")),
        notice("warn", "A rule also applies to existing objects, and may delete them at once."),
      ],
      build: ({ id, prefix, days, noncurrent, uploads }) =>
        xml(
          "Rule",
          xml("ID", id),
          xml("Status", "Enabled"),
          xml("Filter", xml("Prefix", prefix)),
          days !== "" && xml("Expiration", xml("Days", days)),
          noncurrent !== "" &&
            xml("NoncurrentVersionExpiration", xml("NoncurrentDays", noncurrent)),
          uploads !== "" &&
            xml("AbortIncompleteMultipartUpload", xml("DaysAfterInitiation", uploads)),
        ),
    },
    reload,
  );

const METHODS = ["GET", "HEAD", "PUT", "POST", "DELETE"];
export const words = (text) => text.split(/[\s,]+/).filter(Boolean);

const cors = ({ bucket }, reload) =>
  rules(
    {
      bucket,
      parameter: "cors",
      root: "CORSConfiguration",
      columns: ["Origins", "Methods", "Headers|wide"],
      describe: (rule) =>
        ["AllowedOrigin", "AllowedMethod", "AllowedHeader"].map((element) =>
          name(
            rule
              .all(element)
              .map((value) => value.text)
              .join(", "),
          ),
        ),
      none: "No rules: scripts on other sites cannot use this bucket.",
      fields: () => [
        field(
          "Origins",
          input("origins", { required: true, placeholder: "https://app.example.com" }),
          "Separated by commas.",
        ),
        h(
          "fieldset",
          h("legend", "Methods"),
          METHODS.map((method) => checkbox(method, method, method === "GET")),
        ),
        field("Allowed headers", input("allowed", { value: "*" })),
        field("Exposed headers", input("exposed", { value: "ETag" })),
      ],
      build: (values) =>
        xml(
          "CORSRule",
          words(values.origins).map((origin) => xml("AllowedOrigin", origin)),
          METHODS.filter((method) => values[method]).map((method) => xml("AllowedMethod", method)),
          words(values.allowed).map((header) => xml("AllowedHeader", header)),
          words(values.exposed).map((header) => xml("ExposeHeader", header)),
        ),
    },
    reload,
  );

async function policy({ bucket }, reload) {
  const current = await setting({ bucket, policy: "" });
  const status =
    current &&
    (await orNull(s3("GET", { bucket, policyStatus: "" }), (error) => error.status === 403));
  const pretty = (value) => JSON.stringify(value, null, 2);
  const text = current ? pretty(JSON.parse(current.body)) : "";
  const publicRead = {
    Version: "2012-10-17",
    Statement: [
      {
        Effect: "Allow",
        Principal: "*",
        Action: "s3:GetObject",
        Resource: `arn:aws:s3:::${bucket}/*`,
      },
    ],
  };
  const fields = () => {
    const area = editor("policy", text);
    const useExample = () => {
      area.value = pretty(publicRead);
    };
    return [
      field("Policy", area, "In AWS's JSON. Empty for none."),
      h(".actions", button("Use the example: anyone may download", useExample, "small")),
    ];
  };
  const submit = ({ policy }) =>
    policy.trim()
      ? s3("PUT", { bucket, policy: "" }, policy)
      : s3("DELETE", { bucket, policy: "" });
  return body(
    [
      status?.xml.get("IsPublic") === "true" &&
        notice("warn", "This policy makes the bucket public."),
      current
        ? h("pre", { tabindex: 0 }, text)
        : h("p.muted", "No policy: the permissions of each key decide."),
    ],
    edit("Edit policy", fields, submit, reload),
  );
}

function remove(bucket) {
  const submit = async () => {
    await s3("DELETE", { bucket });
    location.hash = href("buckets");
  };
  return dialog(
    "Delete the bucket?",
    h("p", "Only a bucket with no objects or versions can be deleted."),
    { action: "Delete", danger: true, submit },
  );
}

export function bucketPage({ bucket = "" }) {
  const section = (title, render) =>
    card(
      title,
      lazy((reload) => render({ bucket }, reload)),
    );
  return [
    bucketHeader(
      bucket,
      "bucket",
      button("Delete bucket", () => remove(bucket), "danger"),
    ),
    h(
      ".stack",
      h(
        ".grid.charts",
        session.level && section("Usage and quota", usage),
        section("Versioning", versioning),
        section("Object Lock", lock),
      ),
      section("Lifecycle", lifecycle),
      section("Policy", policy),
      section("CORS", cors),
    ),
  ];
}
