// Deletes a selection of objects and folders, or empties a bucket.

import { orNull, s3, xml } from "../lib/api.js";
import { bytes, counted, number } from "../lib/format.js";
import { expand, measure } from "../lib/listing.js";
import { CHANGES, startTask } from "../lib/tasks.js";
import { checkbox, dialog, field, h, input, lazy, nameList, notice, show } from "../lib/ui.js";

/** A dialog stops counting objects at this number. */
const COUNTED_MAX = 10000;
/** S3's limit on DeleteObjects. */
const BATCH_KEYS = 1000;
/** XML cannot carry these characters. */
const NOT_IN_XML = /[\0-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]/;

/**
 * Returns the bucket's versioning status, or "Off" if it never had one; null if access is denied.
 */
export async function keepsVersions(bucket) {
  const found = await orNull(
    s3("GET", { bucket, versioning: "" }),
    (error) => error.status === 403,
  );
  return found && (found.xml.get("Status") ?? "Off");
}

/** An element that shows the number and size of the objects in some entries. */
const amount = (bucket, entries, hasVersions) =>
  lazy(async () => {
    const total = await measure(bucket, entries, hasVersions, COUNTED_MAX);
    const noun = hasVersions ? "version" : "object";
    const size = `${counted(total.count, noun)} (${bytes(total.bytes)})`;
    return h("p", "This deletes ", h("strong", total.isComplete ? size : `at least ${size}`), ".");
  });

/**
 * Deletes objects or versions. Returns the number deleted, and adds the keys that failed to `kept`.
 */
async function deleteBatch(task, bucket, objects, hasVersions, kept) {
  const idOf = (object) => (hasVersions ? object.versionId : undefined);
  const listed = objects.filter((object) => !NOT_IN_XML.test(object.key));
  let deleted = 0;
  if (listed.length > 0) {
    const elements = listed.map((object) =>
      xml("Object", xml("Key", object.key), hasVersions && xml("VersionId", idOf(object))),
    );
    const document = xml("Delete", xml("Quiet", "true"), elements);
    const result = await task.retry(() => s3("POST", { bucket, delete: "" }, document));
    const errors = result.xml.all("Error");
    for (const error of errors) {
      kept.add(error.get("Key"));
      task.fail(error.get("Key"), error.get("Message"));
    }
    deleted += listed.length - errors.length;
  }

  // Keys that XML cannot carry are deleted one by one.
  await task.forEach(
    objects.filter((object) => NOT_IN_XML.test(object.key)),
    async (object) => {
      try {
        await task.retry(() => s3("DELETE", { bucket, key: object.key, versionId: idOf(object) }));
      } catch (error) {
        kept.add(object.key);
        throw error;
      }
      deleted++;
    },
  );
  return deleted;
}

async function abortUploads(task, bucket) {
  let cursor = {};
  while (cursor) {
    const query = { bucket, uploads: "", "encoding-type": "url", ...cursor };
    const { xml: page } = await task.retry(() => s3("GET", query));
    const uploads = page
      .all("Upload")
      .map((upload) => ({ key: upload.decoded("Key"), uploadId: upload.get("UploadId") }));

    await task.forEach(uploads, (upload) =>
      orNull(
        task.retry(() => s3("DELETE", { bucket, ...upload })),
        (error) => error.code === "NoSuchUpload",
      ),
    );

    cursor = page.get("IsTruncated") === "true" && {
      "key-marker": page.decoded("NextKeyMarker"),
      "upload-id-marker": page.get("NextUploadIdMarker"),
    };
  }
}

function start(title, bucket, entries, { hasVersions, abortsUploads }) {
  const noun = hasVersions ? "version" : "object";
  let deleted = 0;

  const run = async (task) => {
    task.report("Counting");
    const total = await task.retry(() => measure(bucket, entries, hasVersions, COUNTED_MAX));
    const report = () => {
      if (!total.isComplete) return task.report(`Deleted ${counted(deleted, noun)}`);
      task.report(`${number(deleted)} of ${counted(total.count, noun)}`, deleted / total.count);
    };
    report();

    const attempt = (request) => task.retry(request);
    const kept = new Set();
    const deleteAll = async (objects) => {
      for (let first = 0; first < objects.length; first += BATCH_KEYS) {
        const batch = objects.slice(first, first + BATCH_KEYS);
        const count = await deleteBatch(task, bucket, batch, hasVersions, kept);
        deleted += count;
        report();
      }
    };

    // Delete a key's newest version last, and only if all its other versions were deleted.
    // Otherwise an old version would become current, even for an object that had been deleted.
    const isNewest = (object) => hasVersions && object.isLatest;
    const deleteNewest = (objects) => deleteAll(objects.filter(({ key }) => !kept.has(key)));
    let newest = [];
    for await (const objects of expand(bucket, entries, hasVersions, attempt)) {
      await deleteAll(objects.filter((object) => !isNewest(object)));
      newest.push(...objects.filter(isNewest));
      // The next page may have more versions of the last key.
      const lastKey = objects.at(-1)?.key;
      await deleteNewest(newest.filter(({ key }) => key !== lastKey));
      newest = newest.filter(({ key }) => key === lastKey);
    }
    await deleteNewest(newest);

    if (abortsUploads) await abortUploads(task, bucket);
  };

  startTask(CHANGES, title, run, () => `Deleted ${counted(deleted, noun)}.`);
}

const HISTORY_NOTE =
  "The bucket keeps a history, in which current objects stay until its window has passed.";

function consequence(versioning, hasVersions, { historyFrom }) {
  if (versioning === "Enabled" && !hasVersions)
    return notice("plain", 'The bucket keeps versions, so you can restore the objects under "Show deleted".');
  if (historyFrom && hasVersions) return notice("warn", `Versions cannot be restored. ${HISTORY_NOTE}`);
  if (historyFrom) return notice("plain", HISTORY_NOTE);
  if (versioning === "Off" || hasVersions) return notice("warn", "This cannot be undone.");
  return notice("warn", "Unless the bucket keeps their versions, this cannot be undone.");
}

/** Asks whether to delete some entries of a listing, and starts the task. */
export async function deleteDialog(bucket, entries, mayDeleteVersions, rights) {
  const versioning = await keepsVersions(bucket);
  const effect = h(".stack");
  const describe = (hasVersions) =>
    show(effect, amount(bucket, entries, hasVersions), consequence(versioning, hasVersions, rights));
  const versions = checkbox("versions", "Also delete all their versions, permanently");
  versions.onchange = (event) => describe(event.target.checked);
  describe(false);

  const content = [
    nameList(entries.map((entry) => `${bucket}/${entry.key}`)),
    versioning !== "Off" && mayDeleteVersions && versions,
    effect,
  ];

  const submit = (values) =>
    start(`Delete in ${bucket}`, bucket, entries, { hasVersions: Boolean(values.versions) });
  const title = `Delete ${counted(entries.length, "item")}?`;
  return dialog(title, content, { action: "Delete", danger: true, submit });
}

/** Asks whether to empty a bucket, as far as the key's rights allow, and starts the task. */
export async function emptyDialog(bucket, rights) {
  const { may } = rights;
  const versioning = await keepsVersions(bucket);
  const hasVersions = versioning !== "Off" && may("ListBucketVersions", "DeleteObjectVersion");
  const abortsUploads = may("ListBucketMultipartUploads", "AbortMultipartUpload");

  const everything = [{ key: "", isFolder: true }];
  const content = [
    amount(bucket, everything, hasVersions),
    abortsUploads && h("p", "Uploads that are under way are aborted."),
    consequence(versioning, hasVersions, rights),
    field(`Type ${bucket} to confirm`, input("confirmation", { required: true })),
  ];

  const submit = ({ confirmation }) => {
    if (confirmation !== bucket) throw new Error("That is not the name of the bucket.");
    start(`Empty ${bucket}`, bucket, everything, { hasVersions, abortsUploads });
  };
  return dialog(`Empty ${bucket}?`, content, { action: "Empty", danger: true, submit });
}
