// The settings of a bucket. Each card loads and fails independently, and appears only if the key
// may read its setting.

import {
  admin,
  mayOperate,
  replaceSetting,
  requireUnchanged,
  s3,
  session,
  setting,
  xml,
} from "../lib/api.js";
import { bucketHeader } from "./buckets.js";
import { emptyDialog } from "../dialogs/delete.js";
import { events } from "./events.js";
import { bytes, counted, href, number } from "../lib/format.js";
import { history } from "./history.js";
import { quotaUse } from "./quotas.js";
import { replication } from "./replication.js";
import { rightsAt } from "../lib/rights.js";
import { cors, count, lifecycle } from "./rules.js";
import {
  badge,
  button,
  card,
  dialog,
  edit,
  editor,
  empty,
  facts,
  field,
  h,
  input,
  lazy,
  notice,
  reloadPage,
  select,
} from "../lib/ui.js";
import { website } from "./website.js";

export const MODES = [
  ["", "None"],
  ["GOVERNANCE", "Governance: a key with permission can lift it"],
  ["COMPLIANCE", "Compliance: nobody can lift it"],
];
const GIB = 1 << 30;

const body = (content, ...actions) => h(".stack", content, h(".actions", actions));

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
    field(
      "Limit of objects",
      count("objects", report.quota_objects),
      "Every version, delete marker and open upload counts.",
    ),
  ];

  const limits = (report) => [report.quota_bytes, report.quota_objects];
  const submit = async (values) => {
    requireUnchanged(limits(report), limits(await admin("change-quota", { bucket })));
    return admin("change-quota", {
      bucket,
      bytes: Math.ceil(values.gib * GIB),
      objects: Number(values.objects),
    });
  };

  return body(usageFacts(report), mayOperate() && edit("Set quota", fields, submit, reload));
}

function usageFacts(report) {
  if (report.objects == null) return h("p", "The bucket is being counted.");
  return facts([
    ["Objects", number(report.objects)],
    ["Size", bytes(report.bytes)],
    ["Open uploads", bytes(report.upload_bytes)],
    ["Delete markers", report.delete_markers == null ? "–" : number(report.delete_markers)],
    ["Metadata", report.metadata_bytes == null ? "–" : bytes(report.metadata_bytes)],
    ["Quota", quotaUse(report)],
  ]);
}

async function versioning({ bucket, may }, reload) {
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
    may("PutBucketVersioning") &&
      edit(text, () => h("p", effect), submit, reload, { action: text }),
  );
}

async function lock({ bucket, may }, reload) {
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
    replaceSetting(
      { bucket, "object-lock": "" },
      current,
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
    may("PutBucketObjectLockConfiguration") &&
      edit(current ? "Set default retention" : "Enable Object Lock", fields, submit, reload),
  );
}

async function policy({ bucket, may, isPublic }) {
  const current = await setting({ bucket, policy: "" });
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

  const submit = ({ policy }) => replaceSetting({ bucket, policy: "" }, current, policy.trim());
  return body(
    [
      isPublic && notice("warn", "The bucket is public: its policy or its ACL lets anyone in."),
      current
        ? h("pre", { tabindex: 0 }, text)
        : h("p.muted", "No policy: the permissions of each key decide."),
    ],
    // Reload the whole page, because the policy can change which actions it offers.
    may("PutBucketPolicy") && edit("Edit policy", fields, submit, reloadPage),
  );
}

function remove(bucket) {
  const submit = async () => {
    await s3("DELETE", { bucket });
    location.hash = href("buckets");
  };
  return dialog(
    "Delete the bucket?",
    h("p", "Only a bucket with no objects, versions or history can be deleted. Empty it first."),
    { action: "Delete", danger: true, submit },
  );
}

/** The cards, each with the action that reads its setting and the actions that change it. */
const SETTINGS = [
  ["Versioning", versioning, "GetBucketVersioning", "PutBucketVersioning"],
  ["Object Lock", lock, "GetBucketObjectLockConfiguration", "PutBucketObjectLockConfiguration"],
  ["Lifecycle", lifecycle, "GetLifecycleConfiguration", "PutLifecycleConfiguration"],
  ["Replication", replication, "GetReplicationConfiguration", "PutReplicationConfiguration"],
  ["Events", events, "GetBucketNotification", "PutBucketNotification"],
  ["Policy", policy, "GetBucketPolicy", "PutBucketPolicy"],
  ["CORS", cors, "GetBucketCORS", "PutBucketCORS"],
  ["Website", website, "GetBucketWebsite", "PutBucketWebsite", "DeleteBucketWebsite"],
];
/** The first this many cards are small. */
const SMALL_SETTINGS = 2;
const ACTIONS = [
  ...SETTINGS.flatMap(([, , ...actions]) => actions),
  "AbortMultipartUpload",
  "DeleteBucket",
  "DeleteObject",
  "DeleteObjectVersion",
  "ListBucket",
  "ListBucketMultipartUploads",
  "ListBucketVersions",
];

function cards(bucket, rights) {
  const section = (title, render) =>
    card(
      title,
      lazy((reload) => render({ bucket, ...rights }, reload)),
    );
  const readable = (settings) =>
    settings
      .filter(([, , read]) => rights.may(read))
      .map(([title, render]) => section(title, render));

  const small = readable(SETTINGS.slice(0, SMALL_SETTINGS));
  const large = readable(SETTINGS.slice(SMALL_SETTINGS));
  if (session.level) small.unshift(section("Usage and quota", usage), section("History", history));

  if (small.length + large.length === 0)
    return h(".card", empty("You may see none of this bucket's settings"));
  return h(".stack", small.length > 0 && h(".grid.charts", small), large);
}

export function bucketPage({ bucket = "" }) {
  const rights = rightsAt({ bucket }, ACTIONS);
  const actions = (known) => [
    known.may("ListBucket", "DeleteObject") &&
      button("Empty bucket", () => emptyDialog(bucket, known), "danger"),
    known.may("DeleteBucket") && button("Delete bucket", () => remove(bucket), "danger"),
  ];
  return [
    bucketHeader(bucket, "bucket", rights, actions),
    lazy(async () => cards(bucket, await rights)),
  ];
}
