// The list of buckets, and the header that the pages of one bucket share.

import { allPages, mayOperate, s3, session } from "../lib/api.js";
import { bytes, href, number, time } from "../lib/format.js";
import { prefixQuotas, quotaUse } from "./quotas.js";
import { bucketRights, publicBadge, rightsAt, withRights } from "../lib/rights.js";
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
  name,
  notice,
  table,
} from "../lib/ui.js";

/** `rights` is a promise of the rights for the page, and `actions(rights)` returns its buttons. */
export function bucketHeader(bucket, current, rights, actions) {
  const tab = (page, title) =>
    h(
      "a",
      { href: href(page, { bucket }), "aria-current": page === current ? "page" : null },
      title,
    );
  return [
    header(
      [name(bucket), withRights("span.mark", rights, publicBadge)],
      withRights(".actions", rights, actions),
    ),
    h(
      "nav.tabs",
      { "aria-label": "Bucket" },
      tab("objects", "Objects"),
      mayOperate() && tab("history", "History"),
      tab("bucket", "Settings"),
    ),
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

/** Returns the buckets that the session can find, in order, each with its `created` and `usage`. */
export async function visibleBuckets() {
  const [listed, usages] = await Promise.all([
    listBuckets(),
    session.level ? allPages("list-usage", "buckets", (last) => ({ after: last?.bucket })) : [],
  ]);

  const all = new Map((listed ? [] : session.buckets).map((bucket) => [bucket, {}]));
  for (const { bucket, created } of listed ?? []) all.set(bucket, { created });
  // A read-only administrator may not list the buckets in S3, but sees the usage of each.
  for (const usage of usages.filter((usage) => !usage.is_absent))
    all.set(usage.bucket, { ...all.get(usage.bucket), usage });
  return new Map([...all.keys()].sort().map((bucket) => [bucket, all.get(bucket)]));
}

async function list() {
  const buckets = await visibleBuckets();
  const rights = await bucketRights(buckets.keys());
  return h(
    ".stack",
    !session.level &&
      notice(
        "plain",
        "Buckets that this key may not use, or only through a wildcard, may be missing here. ",
        button("Open another", openByName, "small"),
      ),
    h(".card", buckets.size === 0 ? empty("No buckets yet") : bucketTable(buckets, rights)),
  );
}

function bucketTable(buckets, rights) {
  const link = (bucket) => [
    h("a.entry", { href: href("objects", { bucket }) }, icon("buckets"), bucket),
    h("span.mark", publicBadge(rights.get(bucket))),
  ];

  // Only an administrator can see the usage.
  if (!session.level)
    return table(
      ["Name"],
      [...buckets.keys()].map((bucket) => [link(bucket)]),
    );

  const rows = [...buckets].map(([bucket, { created, usage }]) => [
    link(bucket),
    usage?.objects == null ? "–" : number(usage.objects),
    usage?.bytes == null ? "–" : bytes(usage.bytes),
    quotaUse(usage),
    created && time(created),
  ]);
  return table(["Name", "Objects|number", "Size|number", "Quota|wide", "Created|wide"], rows);
}

export function bucketsPage() {
  const rights = rightsAt({ bucket: "" }, ["CreateBucket"]);
  const actions = ({ may }) => may("CreateBucket") && button("Create bucket", create, "primary");
  return [
    header("Buckets", withRights(".actions", rights, actions)),
    h(".stack", lazy(list), session.level && lazy(prefixQuotas)),
  ];
}
