// Lists the objects of a bucket.

import { s3 } from "./api.js";

export const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);

/**
 * Returns the name under which a bucket can be read as it was at `second`, counted since 1970.
 * `rights` are the rights at any place in the bucket. They supply the stem of the name, which is
 * shortened if the bucket's name is long.
 */
export function viewName(bucket, rights, second) {
  const time = new Date(second * 1000).toISOString().replace(/[-:]|\.000/g, "");
  return `${rights.viewStem ?? bucket}--at-${time.toLowerCase()}`;
}

function entryOf(element) {
  return {
    key: element.decoded("Key"),
    versionId: element.get("VersionId"),
    size: Number(element.get("Size") ?? 0),
    etag: element.get("ETag"),
    modified: element.get("LastModified"),
    isLatest: element.get("IsLatest") !== "false",
    isDeleted: element.name === "DeleteMarker",
  };
}

/**
 * Lists up to 1,000 entries after `cursor`. Returns the `folders`, the `objects` and the `next`
 * cursor, if there is one. With `hasVersions`, the objects are all versions and delete markers.
 */
export async function listPage({ bucket, prefix, delimiter, hasVersions }, cursor) {
  const kind = hasVersions ? { versions: "" } : { "list-type": 2 };
  const query = { bucket, prefix, delimiter, "encoding-type": "url", ...kind, ...cursor };
  const { xml } = await s3("GET", query);

  const next = hasVersions
    ? {
        "key-marker": xml.decoded("NextKeyMarker"),
        "version-id-marker": xml.get("NextVersionIdMarker"),
      }
    : { "continuation-token": xml.get("NextContinuationToken") };
  return {
    folders: xml
      .all("CommonPrefixes")
      .map((element) => ({ key: element.decoded("Prefix"), isFolder: true })),
    objects: xml.all("Contents", "Version", "DeleteMarker").map(entryOf),
    next: xml.get("IsTruncated") === "true" ? next : null,
  };
}

/**
 * Yields the objects that some entries of a listing stand for, in batches: each object, and all
 * objects in each folder. `attempt` runs each request.
 */
export async function* expand(bucket, entries, hasVersions, attempt = (request) => request()) {
  if (!hasVersions) yield entries.filter((entry) => !entry.isFolder && !entry.isDeleted);

  for (const { key, isFolder } of entries.filter((entry) => entry.isFolder || hasVersions)) {
    let cursor;
    do {
      const page = await attempt(() => listPage({ bucket, prefix: key, hasVersions }, cursor));
      const own = page.objects.filter((object) => isFolder || object.key === key);
      yield own;
      // A key's versions are listed before those of longer keys that begin with it, so stop at the
      // first other key.
      cursor = own.length === page.objects.length && page.next;
    } while (cursor);
  }
}

/**
 * Counts the objects that `expand` yields, and their bytes. `isComplete` is false if there are more
 * than `limit`.
 */
export async function measure(bucket, entries, hasVersions, limit) {
  const total = { count: 0, bytes: 0, keyBytes: 0, isComplete: true };
  for await (const objects of expand(bucket, entries, hasVersions)) {
    for (const object of objects) {
      total.count++;
      total.bytes += object.size;
      total.keyBytes += new TextEncoder().encode(object.key).length;
    }
    if (total.count > limit) return { ...total, isComplete: false };
  }
  return total;
}
