// Restores objects and folders, either from a view of an earlier time or from the versions under
// their delete markers. A restore is a server-side copy. For whole folders, administrators can also
// use a rewind.

import { orNull, s3 } from "../lib/api.js";
import { OBJECTS_MAX, copyObject, tagHeader } from "./copy.js";
import { keepsVersions } from "./delete.js";
import { counted, exactTime, number } from "../lib/format.js";
import { expand } from "../lib/listing.js";
import { CHANGES, startTask } from "../lib/tasks.js";
import { dialog, h, nameList, notice } from "../lib/ui.js";
import { writeAll } from "./write.js";

function reportFound(task, items) {
  task.report(`Found ${counted(items.length, "object")}`);
  if (items.length > OBJECTS_MAX)
    throw new Error(
      `The console restores up to ${number(OBJECTS_MAX)} objects at a time. Choose fewer folders.`,
    );
}

/**
 * Returns the objects of a view that have been deleted, replaced or tagged since the view's time.
 */
async function planFromView(task, bucket, entries, view) {
  const found = [];
  for await (const objects of expand(view, entries, false, (request) => task.retry(request))) {
    found.push(...objects);
    reportFound(task, found);
  }

  const secondOf = (text) => Math.floor(new Date(text) / 1000);
  const tagsOf = async (object) =>
    JSON.stringify(
      await orNull(
        task.retry(() => tagHeader(object)),
        (error) => error.status === 403,
      ),
    );

  const items = [];
  await task.forEach(found, async ({ key, etag, modified }) => {
    const source = { bucket: view, key };
    const present = await orNull(
      task.retry(() => s3("HEAD", { bucket, key })),
      (error) => error.status === 404,
    );
    const isUnchanged =
      present?.headers.get("etag") === etag &&
      secondOf(present.headers.get("last-modified")) === secondOf(modified) &&
      (await tagsOf({ bucket, key })) === (await tagsOf(source));
    if (!isUnchanged) items.push({ key, source });
  });
  return items;
}

/** Returns the newest version of each key whose current version is a delete marker. */
async function planFromVersions(task, bucket, entries) {
  const items = [];
  let deletedKey;
  for await (const versions of expand(bucket, entries, true, (request) => task.retry(request))) {
    for (const { key, versionId, isLatest, isDeleted } of versions) {
      if (isLatest) deletedKey = isDeleted ? key : undefined;
      if (key !== deletedKey || isDeleted) continue;
      items.push({ key, source: { bucket, key, versionId } });
      deletedKey = undefined;
    }
    reportFound(task, items);
  }
  return items;
}

function start(bucket, plan) {
  let items;
  let done = 0;
  let skipped = 0;

  const run = async (task) => {
    const attempt = (request) => task.retry(request);
    items = await plan(task);
    const write = async ({ key, source }, headers) => {
      const found = await attempt(() => s3("HEAD", source));
      await copyObject(source, found.headers, { bucket, key }, { headers, attempt });
      done++;
      task.report(
        `${number(done)} of ${counted(items.length, "object")}`,
        (done + skipped) / items.length,
      );
    };
    await writeAll(task, bucket, items, { write, skip: () => skipped++ });
  };

  const summarise = () => {
    if (!items?.length) return "No object was restored.";
    const rest = skipped > 0 ? `, and skipped ${number(skipped)}.` : ".";
    return `Restored ${number(done)} of ${counted(items.length, "object")}${rest}`;
  };
  startTask(CHANGES, `Restore in ${bucket}`, run, summarise);
}

/**
 * Asks whether to restore some entries of a listing, and starts the task. With `at`, the entries
 * come from `view`, which shows that second. Otherwise they come from a listing with deleted
 * objects.
 */
export async function restoreDialog(bucket, entries, at, view) {
  const isSuspended = (await keepsVersions(bucket)) === "Suspended";
  const effect = at
    ? `Objects that have been deleted or changed since ${exactTime(at * 1000)} are copied back. ` +
      "Objects that were created later stay."
    : "The newest version of each deleted object is copied back. Other objects stay as they are.";
  const content = [
    nameList(entries.map((entry) => `${bucket}/${entry.key}`)),
    h("p", effect),
    isSuspended &&
      notice("warn", "Versioning is suspended, so each copy destroys the version with the ID null."),
    h("small", "Metadata and tags are restored. ACLs and retention are not."),
  ];

  const plan = (task) =>
    at ? planFromView(task, bucket, entries, view) : planFromVersions(task, bucket, entries);
  const submit = () => start(bucket, plan);
  const title = `Restore ${counted(entries.length, "item")}?`;
  return dialog(title, content, { action: "Restore", submit });
}
