// Copies and moves objects and folders. The node copies the bytes.

import { s3 } from "../lib/api.js";
import { visibleBuckets } from "../pages/buckets.js";
import { counted, number } from "../lib/format.js";
import { expand } from "../lib/listing.js";
import { bucketRights } from "../lib/rights.js";
import { CHANGES, startTask } from "../lib/tasks.js";
import { dialog, field, h, input, nameList, select } from "../lib/ui.js";
import { writeAll, writeInParts } from "./write.js";

/** S3's limit on one CopyObject, and the size of the parts of a larger copy. */
const COPY_BYTES_MAX = 5 * 2 ** 30;
const PART_BYTES = 2 ** 30;
/** The maximum number of objects in one copy task. Their names stay in the tab's memory. */
export const OBJECTS_MAX = 100000;
/** The header that distinguishes two writes of the same bytes. */
const WRITE_ID = "x-amz-hamster-write-id";
/** The headers that CopyObject does not carry over unless its request repeats them. */
const REPEATED_HEADERS = ["x-amz-storage-class", "x-amz-website-redirect-location"];

const pick = (headers, isWanted) =>
  Object.fromEntries([...headers].filter(([header]) => isWanted(header)));

const isMetadata = (header) => header.startsWith("x-object-") || header.startsWith("x-amz-meta-");

export async function tagHeader(source) {
  const tags = (await s3("GET", { ...source, tagging: "" })).xml.find("TagSet").children;
  const pairs = tags.map(
    (tag) => `${encodeURIComponent(tag.get("Key"))}=${encodeURIComponent(tag.get("Value"))}`,
  );
  return pairs.length > 0 ? { "x-amz-tagging": pairs.join("&") } : {};
}

/**
 * Copies an object, unless it has changed since a HEAD returned the headers `found`.
 * `options.headers` are added to the request. `options.metadata`, if given, replaces the source's
 * metadata.
 */
export async function copyObject(source, found, target, options = {}) {
  const { metadata, attempt = (request) => request() } = options;
  const repeated = metadata ? ["x-amz-storage-class"] : REPEATED_HEADERS;
  const headers = { ...pick(found, (header) => repeated.includes(header)), ...options.headers };
  const version = source.versionId ? `?versionId=${source.versionId}` : "";
  const from = {
    "x-amz-copy-source": `${source.bucket}/${encodeURIComponent(source.key)}${version}`,
    "x-amz-copy-source-if-match": found.get("etag"),
  };

  const size = Number(found.get("content-length"));
  if (size <= COPY_BYTES_MAX) {
    const replacement = metadata && { "x-amz-metadata-directive": "REPLACE", ...metadata };
    await attempt(() => s3("PUT", target, undefined, { ...from, ...headers, ...replacement }));
    return;
  }

  // The object is too large for one CopyObject, so copy it in parts.
  const sendPart = async (part, start, end) => {
    const range = { "x-amz-copy-source-range": `bytes=${start}-${end - 1}` };
    return (await s3("PUT", part, undefined, { ...from, ...range })).xml.get("ETag");
  };
  const description = {
    ...(metadata ?? pick(found, isMetadata)),
    ...(await attempt(() => tagHeader(source))),
    ...headers,
  };
  await writeInParts(target, description, { size, partBytes: PART_BYTES, sendPart, attempt });
}

/** Lists all objects before copying any, so that a new copy is never mistaken for a source. */
async function plan(task, bucket, entries, rename) {
  const items = [];
  for await (const objects of expand(bucket, entries, false, (request) => task.retry(request))) {
    for (const object of objects) items.push({ from: object.key, key: rename(object.key) });
    task.report(`Found ${counted(items.length, "object")}`);
    if (items.length > OBJECTS_MAX)
      throw new Error(
        `The console copies up to ${number(OBJECTS_MAX)} objects at a time. Use a tool such as rclone.`,
      );
  }
  return items;
}

function start(verb, bucket, entries, targetBucket, rename) {
  let items = [];
  let done = 0;
  let skipped = 0;

  const run = async (task) => {
    const attempt = (request) => task.retry(request);
    items = await plan(task, bucket, entries, rename);
    const sources = new Set(bucket === targetBucket ? items.map((item) => item.from) : []);
    const overlap = items.find((item) => sources.has(item.key));
    if (overlap) throw new Error(`${overlap.key} is both a source and a destination.`);
    if (items.some((item) => item.key === ""))
      throw new Error("The folder's own object would have no name there. Choose a folder.");

    const write = async (item, headers) => {
      const source = { bucket, key: item.from };
      const head = () => s3("HEAD", source, undefined, { [WRITE_ID]: "?" });
      const found = (await attempt(head)).headers;
      await copyObject(
        source,
        found,
        { bucket: targetBucket, key: item.key },
        { headers, attempt },
      );
      // The delete is conditional. An object that was written meanwhile must stay, even if it has
      // the same bytes, because it may be the result of a move in the other direction.
      if (verb === "Move") await removeCopied(attempt, source, found);

      done++;
      task.report(
        `${number(done)} of ${counted(items.length, "object")}`,
        (done + skipped) / items.length,
      );
    };

    await writeAll(task, targetBucket, items, { write, skip: () => skipped++ });
  };

  const summarise = () =>
    `${verb === "Move" ? "Moved" : "Copied"} ${number(done)} of ${counted(items.length, "object")}` +
    (skipped > 0 ? `, and skipped ${number(skipped)}.` : ".");
  startTask(CHANGES, `${verb} to ${targetBucket}`, run, summarise);
}

async function removeCopied(attempt, source, found) {
  const conditions = { "if-match": found.get("etag"), [WRITE_ID]: found.get(WRITE_ID) };
  try {
    await attempt(() => s3("DELETE", source, undefined, conditions));
  } catch (error) {
    if (error.code === "NoSuchKey") return;
    const message = `It was copied, but its source ${source.key} was not deleted: ${error.message}`;
    throw new Error(message, { cause: error });
  }
}

/**
 * Asks where to copy or move some entries of `folder`, and starts the task. `verb` is Copy or Move.
 */
export async function copyDialog(verb, bucket, folder, entries) {
  const rights = await bucketRights([bucket, ...(await visibleBuckets()).keys()]);
  const buckets = [...rights].map(([name, { isPublic }]) => [
    name,
    isPublic ? `${name} (public)` : name,
  ]);

  const [only] = entries.length === 1 ? entries : [];
  const onlyName = only?.key.slice(folder.length).replace(/\/$/, "");
  const fields = [
    nameList(entries.map((entry) => entry.key.slice(folder.length))),
    field("To the bucket", select("bucket", buckets, bucket)),
    field("To the folder", input("folder", { value: folder }), "Empty for the top of the bucket."),
    Boolean(onlyName) && field("Name", input("name", { value: onlyName, required: true })),
    h("small", "Metadata and tags are kept. Earlier versions, ACLs and retention are not."),
  ];

  const submit = (values) => {
    const into = /(^|\/)$/.test(values.folder) ? values.folder : `${values.folder}/`;
    const [from, to] = onlyName
      ? [only.key, into + values.name + (only.isFolder ? "/" : "")]
      : [folder, into];
    const rename = (key) => to + key.slice(from.length);
    const isInsideItself = (entry) =>
      entry.isFolder ? rename(entry.key).startsWith(entry.key) : rename(entry.key) === entry.key;

    if (values.bucket === bucket && entries.some(isInsideItself))
      throw new Error("The destination is the source, or inside it. Choose another.");
    start(verb, bucket, entries, values.bucket, rename);
  };

  return dialog(`${verb} ${counted(entries.length, "item")}`, fields, { action: verb, submit });
}
