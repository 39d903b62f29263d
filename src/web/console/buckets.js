// The list of buckets, and the header that the pages of one bucket share.

import { allPages, s3, session } from "./api.js";
import { bytes, href, number, time } from "./format.js";
import {
  button,
  checkbox,
  dialog,
  empty,
  field,
  h,
  header,
  icon,
  input,
  lazy,
  meter,
  name,
  notice,
  table,
} from "./ui.js";

export function bucketHeader(bucket, current, ...actions) {
  const tab = (page, title) =>
    h(
      "a",
      { href: href(page, { bucket }), "aria-current": page === current ? "page" : null },
      title,
    );
  return [
    header(name(bucket), actions),
    h("nav.tabs", { "aria-label": "Bucket" }, tab("objects", "Objects"), tab("bucket", "Settings")),
  ];
}

/** Shows the part of the tighter quota that is used. */
export function quotaUse(usage) {
  if (!usage?.quota_bytes && !usage?.quota_objects) return h("small", "No quota");
  const bytesUsed = (usage.bytes + usage.upload_bytes) / (usage.quota_bytes ?? Infinity);
  const objectsUsed = usage.objects / (usage.quota_objects ?? Infinity);
  const used = Math.max(bytesUsed, objectsUsed);
  const limits = [
    usage.quota_bytes && bytes(usage.quota_bytes),
    usage.quota_objects && `${number(usage.quota_objects)} objects`,
  ].filter(Boolean);
  return [
    meter(used, "Used quota", used > 0.9 ? "error" : "accent"),
    h("small", `${Math.round(used * 100)} % of ${limits.join(" or ")}`),
  ];
}

function create() {
  const fields = [
    field(
      "Name",
      input("bucket", { required: true, minlength: 3, maxlength: 63 }),
      "3 to 63 lowercase letters, digits, dots and hyphens.",
    ),
    checkbox(
      "lock",
      "Object Lock: versions can be protected from deletion. It cannot be turned off.",
    ),
  ];
  const submit = async ({ bucket, lock }) => {
    await s3(
      "PUT",
      { bucket },
      undefined,
      lock ? { "x-amz-bucket-object-lock-enabled": "true" } : {},
    );
    location.hash = href("objects", { bucket });
  };
  return dialog("Create a bucket", fields, { action: "Create", submit });
}

function openByName() {
  const submit = ({ bucket }) => {
    location.hash = href("objects", { bucket });
  };
  return dialog("Open a bucket", field("Name", input("bucket", { required: true })), {
    action: "Open",
    submit,
  });
}

/** Returns the buckets that the key may see; null if a policy denies listing them. */
async function listBuckets() {
  const all = [];
  try {
    let token;
    do {
      const { xml } = await s3("GET", { "continuation-token": token });
      for (const entry of xml.find("Buckets").children) {
        all.push({ bucket: entry.get("Name"), created: entry.get("CreationDate") });
      }
      token = xml.get("ContinuationToken");
    } while (token);
  } catch (error) {
    if (error.status === 403) return null;
    throw error;
  }
  return all;
}

async function list() {
  const [listed, usages] = await Promise.all([
    listBuckets(),
    session.level ? allPages("list-usage", "buckets", (last) => ({ after: last?.bucket })) : [],
  ]);
  // A read-only administrator may not list the buckets in S3, but sees the usage of each.
  const known = session.level
    ? usages.filter((usage) => !usage.is_absent).map((usage) => usage.bucket)
    : session.buckets;
  const details = new Map(listed?.map((entry) => [entry.bucket, entry]));
  const names = listed && !session.level ? [...details.keys()] : known;
  const buckets = [...new Set([...names, ...details.keys()])]
    .sort()
    .map((bucket) => details.get(bucket) ?? { bucket });
  return h(
    ".stack",
    !session.level &&
      notice(
        "plain",
        "Buckets that this key may not use, or only through a wildcard, may be missing here. ",
        button("Open another", openByName, "small"),
      ),
    h(
      ".card",
      buckets.length === 0
        ? empty("No buckets yet", listed && "Create one to store objects in it.")
        : bucketTable(buckets, usages),
    ),
  );
}

const bucketLink = (bucket) =>
  h("a.entry", { href: href("objects", { bucket }) }, icon("buckets"), bucket);

function bucketTable(buckets, usages) {
  // Only an administrator can see the usage.
  if (!session.level)
    return table(
      ["Name"],
      buckets.map(({ bucket }) => [bucketLink(bucket)]),
    );
  const usageOf = new Map(usages.map((usage) => [usage.bucket, usage]));
  const rows = buckets.map(({ bucket, created }) => {
    const usage = usageOf.get(bucket);
    return [
      bucketLink(bucket),
      usage?.objects == null ? "–" : number(usage.objects),
      usage?.bytes == null ? "–" : bytes(usage.bytes),
      quotaUse(usage),
      created && time(created),
    ];
  });
  return table(["Name", "Objects|number", "Size|number", "Quota|wide", "Created|wide"], rows);
}

export const bucketsPage = () => [
  header("Buckets", button("Create bucket", create, "primary")),
  lazy(list),
];
