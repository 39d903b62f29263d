// Code that uploads and copies share: multipart uploads, and asking whether to replace objects.

import { s3, xml } from "../lib/api.js";
import { counted, number } from "../lib/format.js";
import { dialog, h, nameList, toast } from "../lib/ui.js";

const PARTS_MAX = 10000;

/**
 * Writes an object of `size` bytes in parts. `sendPart(part, start, end)` sends one part and
 * returns its ETag, and `attempt` runs each request. The upload is aborted if it fails.
 */
export async function writeInParts(object, headers, { size, partBytes, sendPart, attempt }) {
  const created = await attempt(() => s3("POST", { ...object, uploads: "" }, undefined, headers));
  const upload = { ...object, uploadId: created.xml.get("UploadId") };

  try {
    const step = Math.max(partBytes, Math.ceil(size / PARTS_MAX));
    const parts = [];
    for (let start = 0; start < size; start += step) {
      const part = { ...upload, partNumber: parts.length + 1 };
      const etag = await attempt(() => sendPart(part, start, Math.min(size, start + step)));
      parts.push(xml("Part", xml("PartNumber", part.partNumber), xml("ETag", etag)));
    }
    await attempt(() => s3("POST", upload, xml("CompleteMultipartUpload", parts)));
  } catch (error) {
    await s3("DELETE", upload).catch((why) =>
      toast(`The parts of ${object.key} were not removed: ${why.message}`, "error"),
    );
    throw error;
  }
}

/**
 * Resolves to true to replace and to false to skip. Cancels the task if the dialog is dismissed.
 */
async function askToReplace(task, keys, isComplete) {
  const subject = keys.length === 1 ? "This object exists" : `${number(keys.length)} objects exist`;
  const content = [
    h("p", `${subject} already. Unless the bucket keeps versions or a history, a replaced object is lost.`),
    nameList(keys),
    !isComplete && h("p", "Your answer also applies to any others that turn out to exist."),
  ];
  const answer = await dialog("Replace existing objects?", content, {
    action: "Replace",
    alternative: "Skip",
    danger: true,
    submit: (values) => (values.alternative ? "skip" : "replace"),
    signal: task.signal,
  });

  if (!answer) task.cancel();
  task.signal.throwIfAborted();
  return answer === "replace";
}

/** Returns the items whose `key` exists, and whether every item could be checked. */
async function findExisting(task, bucket, items) {
  const existing = new Set();
  let isComplete = true;
  let checked = 0;

  await task.forEach(items, async (item) => {
    try {
      await task.retry(() => s3("HEAD", { bucket, key: item.key }));
      existing.add(item);
    } catch (error) {
      if (error.code === "Unreachable") throw error;
      // A key that may only write gets 403 whether or not the object exists.
      isComplete &&= error.status === 404;
    }

    checked++;
    task.report(`Checking ${number(checked)} of ${counted(items.length, "name")}`);
  });
  return { existing, isComplete };
}

/**
 * Writes each item to its `key` with `write(item, headers)`. Asks once whether to replace existing
 * objects, and calls `skip(item)` for each object that is kept. Until the user has answered, every
 * write is conditional, so nothing is replaced without consent.
 */
export async function writeAll(task, bucket, items, { write, skip }) {
  const { existing, isComplete } = await findExisting(task, bucket, items);
  let answer;
  if (existing.size > 0) {
    const keys = [...existing].map((item) => item.key).sort();
    answer = askToReplace(task, keys, isComplete);
    await answer;
  }

  await task.forEach(items, async (item) => {
    if (!existing.has(item)) {
      try {
        return await write(item, { "if-none-match": "*" });
      } catch (error) {
        if (error.code !== "PreconditionFailed") throw error;
        // The user agreed to replace a complete list of objects, and this object was not in it.
        if (existing.size > 0 && isComplete && (await answer))
          throw new Error("An object with this name has appeared meanwhile, and was kept.", {
            cause: error,
          });
        answer ??= askToReplace(task, [item.key], false);
      }
    }

    if (await answer) await write(item, {});
    else skip(item);
  });
}
