// Shows the content of an object. Text becomes a text node. Everything else is loaded from a link
// whose content type the node fixes, so no object can run in the console's origin.

import { previewLink, readStart } from "../lib/api.js";
import { bytes } from "../lib/format.js";
import { button, empty, h, lazy, show } from "../lib/ui.js";

const TEXT_BYTES_MAX = 256 << 10;
/** A larger image is loaded only on request. */
const AUTOMATIC_BYTES_MAX = 20 << 20;
/** The types that the node shows, by the extensions of their files. */
const TYPES = {
  aac: "audio/aac",
  avif: "image/avif",
  bmp: "image/bmp",
  flac: "audio/flac",
  gif: "image/gif",
  jpeg: "image/jpeg",
  jpg: "image/jpeg",
  m4a: "audio/mp4",
  mov: "video/quicktime",
  mp3: "audio/mpeg",
  mp4: "video/mp4",
  ogg: "audio/ogg",
  ogv: "video/ogg",
  opus: "audio/ogg",
  pdf: "application/pdf",
  png: "image/png",
  svg: "image/svg+xml",
  wav: "audio/wav",
  webm: "video/webm",
  webp: "image/webp",
};

const noPreview = () => empty("No preview", "The browser cannot show this object. Download it.");

function typeOf(key, headers) {
  const stored = headers.get("x-object-content-type")?.split(";")[0].trim().toLowerCase();
  const extension = key.split(".").at(-1).toLowerCase();
  if (Object.values(TYPES).includes(stored)) return stored;
  return Object.hasOwn(TYPES, extension) ? TYPES[extension] : null;
}

/** Shows the start of any object that turns out to be UTF-8. */
async function text(object, size) {
  const start = await readStart(object, TEXT_BYTES_MAX);
  const isCut = size > start.length;
  if (start.includes(0)) return noPreview();

  let content;
  try {
    content = new TextDecoder("utf-8", { fatal: true }).decode(start, { stream: isCut });
  } catch {
    return noPreview();
  }
  return [
    h("pre", { tabindex: 0 }, content),
    isCut && h("small", `These are the first ${bytes(start.length)}.`),
  ];
}

async function media(object, type) {
  const src = await previewLink(object, type);
  const label = `Preview of ${object.key}`;
  const onerror = (event) => event.target.replaceWith(noPreview());

  const [kind] = type.split("/");
  if (kind === "image") return h("img", { src, alt: label, onerror });
  if (kind !== "application")
    return h(kind, { src, controls: true, preload: "metadata", "aria-label": label, onerror });
  return navigator.pdfViewerEnabled ? h("iframe", { src, title: label }) : noPreview();
}

/** An element with the preview of an object whose response to HEAD had these headers. */
export function preview(object, headers) {
  const size = Number(headers.get("content-length"));
  const type = typeOf(object.key, headers);
  const element = h(".preview");
  const load = () =>
    show(
      element,
      lazy(() => (type ? media(object, type) : text(object, size))),
    );

  if (size === 0) return show(element, empty("The object is empty"));
  if (headers.has("x-object-content-encoding")) return show(element, noPreview());
  // A PDF is loaded only on request, because its viewer can take the focus, even from a dialog.
  if (type === TYPES.pdf || (size > AUTOMATIC_BYTES_MAX && type?.startsWith("image/")))
    return show(element, button(`Load the preview (${bytes(size)})`, load));
  return load();
}
