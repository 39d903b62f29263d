// Uploads files and folders, several files at a time and large ones in parts.

import { put } from "../lib/api.js";
import { bytes, counted, number, sum } from "../lib/format.js";
import { UPLOADS, startTask } from "../lib/tasks.js";
import { writeAll, writeInParts } from "./write.js";

const PART_BYTES = 16 << 20;

/** Returns the files of a file chooser, each with its `path`. */
export const chosenFiles = (files) =>
  [...files].map((file) => ({ path: file.webkitRelativePath || file.name, file }));

async function readFolder(folder) {
  const reader = folder.createReader();
  const all = [];
  for (;;) {
    // Each call returns only some of the entries.
    const entries = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (entries.length === 0) return all;
    all.push(...entries);
  }
}

async function walk(entry, found) {
  const path = entry.fullPath.slice(1);
  if (entry.isFile) {
    found.push({ path, file: await new Promise((resolve, reject) => entry.file(resolve, reject)) });
    return;
  }

  const children = await readFolder(entry);
  if (children.length === 0) found.push({ path: `${path}/`, file: new Blob() });
  for (const child of children) await walk(child, found);
}

/**
 * Returns the dropped files, including those in dropped folders. Must be called during the event.
 */
export async function droppedFiles(transfer) {
  const entries = [...transfer.items].map((item) => item.webkitGetAsEntry()).filter(Boolean);
  if (entries.length === 0) return chosenFiles(transfer.files);

  const found = [];
  for (const entry of entries) await walk(entry, found);
  return found;
}

function send(task, object, file, conditions, onProgress) {
  const headers = { "content-type": file.type || "application/octet-stream", ...conditions };
  const attempt = (request) => task.retry(request);
  if (file.size <= PART_BYTES)
    return attempt(() => put(object, file, headers, task.signal, onProgress));

  const sendPart = (part, start, end) =>
    put(part, file.slice(start, end), {}, task.signal, (sent) => onProgress(start + sent));
  return writeInParts(object, headers, {
    size: file.size,
    partBytes: PART_BYTES,
    sendPart,
    attempt,
  });
}

function titleOf(files) {
  const roots = new Set(files.map(({ path }) => path.split("/")[0]));
  return `Upload of ${roots.size === 1 ? [...roots][0] : counted(files.length, "file")}`;
}

/** Queues files for a folder of a bucket. */
export function upload(bucket, folder, files) {
  if (files.length === 0) return;

  const items = files.map(({ path, file }) => ({ key: folder + path, file }));
  const totalBytes = sum(items, (item) => item.file.size);
  /** The bytes sent so far for each file that is being uploaded. */
  const sending = new Map();
  let endedBytes = 0;
  let uploaded = 0;
  let skipped = 0;

  const run = (task) => {
    const report = () => {
      const done = endedBytes + sum([...sending.values()], (sent) => sent);
      const ended = uploaded + skipped + task.failureCount;
      task.report(
        `${number(ended)} of ${counted(items.length, "file")}, ${bytes(done)} of ${bytes(totalBytes)}`,
        totalBytes > 0 ? done / totalBytes : ended / items.length,
      );
    };

    const write = async (item, conditions) => {
      const onProgress = (sent) => {
        sending.set(item, sent);
        report();
      };

      try {
        onProgress(0);
        await send(task, { bucket, key: item.key }, item.file, conditions, onProgress);
        uploaded++;
        endedBytes += item.file.size;
      } finally {
        sending.delete(item);
        report();
      }
    };

    const skip = (item) => {
      skipped++;
      endedBytes += item.file.size;
    };
    return writeAll(task, bucket, items, { write, skip });
  };

  const summarise = () =>
    `Uploaded ${number(uploaded)} of ${counted(items.length, "file")}` +
    (skipped > 0 ? `, and skipped ${number(skipped)}.` : ".");
  startTask(UPLOADS, titleOf(files), run, summarise);
}
