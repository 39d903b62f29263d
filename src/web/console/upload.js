// Uploads files one after the other, large ones in parts. The panel stays while the user visits
// other pages.

import { put, s3, xml } from "./api.js";
import { bytes } from "./format.js";
import { button, dialog, h, meter, name, show, toast } from "./ui.js";

const PART_BYTES = 16 << 20;
const PARTS_MAX = 10000;
const ATTEMPTS = 4;

export const uploads = h("section.uploads", { "aria-label": "Uploads" });
const running = new Set();
let queue = Promise.resolve();

addEventListener("beforeunload", (event) => running.size > 0 && event.preventDefault());

export function cancelUploads() {
  running.forEach((controller) => controller.abort());
  show(uploads);
}

async function withRetries(step) {
  for (let attempt = 1; ; attempt++) {
    try {
      return await step();
    } catch (error) {
      if (attempt === ATTEMPTS || ![0, 500, 503].includes(error.status)) throw error;
      await new Promise((resolve) => setTimeout(resolve, 500 * 2 ** attempt));
    }
  }
}

async function send(object, file, signal, onProgress) {
  const headers = { "content-type": file.type || "application/octet-stream" };
  if (file.size <= PART_BYTES)
    return withRetries(() => put(object, file, headers, signal, onProgress));
  const created = await withRetries(() =>
    s3("POST", { ...object, uploads: "" }, undefined, headers),
  );
  const uploadId = created.xml.get("UploadId");
  try {
    const size = Math.max(PART_BYTES, Math.ceil(file.size / PARTS_MAX));
    const parts = [];
    for (let start = 0; start < file.size; start += size) {
      const part = { ...object, uploadId, partNumber: parts.length + 1 };
      const etag = await withRetries(() =>
        put(part, file.slice(start, start + size), {}, signal, (sent) => onProgress(start + sent)),
      );
      parts.push(xml("Part", xml("PartNumber", part.partNumber), xml("ETag", etag)));
    }
    await withRetries(() =>
      s3("POST", { ...object, uploadId }, xml("CompleteMultipartUpload", parts)),
    );
  } catch (error) {
    await s3("DELETE", { ...object, uploadId }).catch((why) =>
      toast(`The parts of ${file.name} were not removed: ${why.message}`, "error"),
    );
    throw error;
  }
}

/**
 * Asks before an upload replaces an object. A key that may only write cannot know, and is not
 * asked.
 */
async function mayReplace(object) {
  const exists = await s3("HEAD", object).then(
    () => true,
    () => false,
  );
  return (
    !exists ||
    dialog(
      "Replace the object?",
      h("p", name(object.key), " exists. Unless the bucket keeps versions, it will be lost."),
      { action: "Replace", danger: true },
    )
  );
}

/** Queues files for a folder of a bucket. Calls `onDone` after each that succeeds. */
export function upload(bucket, folder, files, onDone) {
  for (const file of files) {
    const object = { bucket, key: folder + file.name };
    const controller = new AbortController();
    const state = h("div", h("small", "Waiting"));
    const cancel = () => {
      controller.abort();
      row.remove();
    };
    const close = button("Cancel", cancel, "small");
    const row = h(".upload", h(".row", name(file.name), close), state);
    const onProgress = (sent) =>
      show(
        state,
        meter(sent / file.size, `Upload of ${file.name}`),
        h("small", `${bytes(sent)} of ${bytes(file.size)}`),
      );
    running.add(controller);
    uploads.append(row);
    queue = queue.then(async () => {
      try {
        if (controller.signal.aborted || !(await mayReplace(object))) return row.remove();
        onProgress(0);
        await send(object, file, controller.signal, onProgress);
        show(state, meter(1, `Upload of ${file.name}`, "ok"), h("small", "Uploaded"));
        setTimeout(() => row.remove(), 4000);
        onDone();
      } catch (error) {
        show(state, h("small.problem", { role: "alert" }, error.message));
      } finally {
        running.delete(controller);
        close.textContent = "Close";
      }
    });
  }
}
