// Browses a bucket by prefix, one page at a time.

import { download, s3 } from "./api.js";
import { bucketHeader } from "./buckets.js";
import { bytes, href, time } from "./format.js";
import { badge, button, empty, h, icon, input, lazy, name, table } from "./ui.js";
import { upload } from "./upload.js";

const PAGE_KEYS = 100;

export const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);

export function breadcrumbs(bucket, folder) {
  const parts = folder.split("/").slice(0, -1);
  const crumb = (part, index) => [
    " / ",
    h(
      "a",
      { href: href("objects", { bucket, prefix: `${parts.slice(0, index + 1).join("/")}/` }) },
      name(part || "(empty)"),
    ),
  ];
  return h(
    "nav.crumbs",
    { "aria-label": "Folders" },
    h("a", { href: href("objects", { bucket }) }, name(bucket)),
    parts.map(crumb),
  );
}

/** Lists one page. With `deleted`, includes the keys whose latest version is a delete marker. */
async function listPage({ bucket, prefix, deleted, after, afterVersion }) {
  const common = { bucket, prefix, delimiter: "/", "encoding-type": "url", "max-keys": PAGE_KEYS };
  const paging = deleted
    ? { versions: "", "key-marker": after, "version-id-marker": afterVersion }
    : { "list-type": 2, "continuation-token": after };
  const { xml } = await s3("GET", { ...common, ...paging });
  const next = deleted
    ? { after: xml.decoded("NextKeyMarker"), afterVersion: xml.get("NextVersionIdMarker") }
    : { after: xml.get("NextContinuationToken") };
  return {
    folders: xml.all("CommonPrefixes").map((entry) => entry.decoded("Prefix")),
    objects: xml
      .all("Contents", "Version", "DeleteMarker")
      .filter((entry) => entry.get("IsLatest") !== "false"),
    next: xml.get("IsTruncated") === "true" && next,
  };
}

async function listing(place) {
  const { bucket, prefix, deleted } = place;
  const { folders, objects, next } = await listPage(place);
  const short = (key) => name(key.slice(folderOf(prefix).length) || "(this folder's own object)");
  const folderRow = (folder) => [
    h(
      "a.entry",
      { href: href("objects", { bucket, prefix: folder, deleted }) },
      icon("folder"),
      short(folder),
    ),
    "",
    "",
    "",
  ];
  const objectRow = (entry) => {
    const key = entry.decoded("Key");
    const isDeleted = entry.name === "DeleteMarker";
    return [
      h("a.entry", { href: href("object", { bucket, key }) }, icon("file"), short(key)),
      isDeleted ? badge("deleted") : bytes(Number(entry.get("Size"))),
      time(entry.get("LastModified")),
      !isDeleted &&
        button("Download", () => download(bucket, key), "small", {
          "aria-label": `Download ${key}`,
        }),
    ];
  };
  const rows = [...folders.map(folderRow), ...objects.map(objectRow)];
  const nothing =
    next || place.after
      ? empty("Nothing on this page")
      : empty(
          prefix ? "No object begins with this prefix" : "This bucket is empty",
          "Drop files here, or choose Upload.",
        );
  return [
    rows.length > 0
      ? table(["Name", "Size|number", "Modified|wide", "|number|wide"], rows)
      : nothing,
    (next || place.after) &&
      h(
        ".actions.paging",
        place.after &&
          h("a.button", { href: href("objects", { bucket, prefix, deleted }) }, "First page"),
        next &&
          h(
            "a.button",
            { href: href("objects", { bucket, prefix, deleted, ...next }) },
            "Next page",
          ),
      ),
  ];
}

export function objectsPage({ bucket = "", prefix = "", deleted, after, afterVersion }) {
  const folder = folderOf(prefix);
  let reload;
  const list = lazy((again) => {
    reload = again;
    return listing({ bucket, prefix, deleted, after, afterVersion });
  });
  const send = (files) => upload(bucket, folder, [...files], () => list.isConnected && reload());
  const chooser = h("input", {
    type: "file",
    multiple: true,
    hidden: true,
    onchange: () => {
      send(chooser.files);
      chooser.value = "";
    },
  });
  const filter = input("prefix", {
    type: "search",
    value: prefix.slice(folder.length),
    placeholder: "Filter by prefix",
    "aria-label": "Filter by prefix",
  });
  const go = (parameters) => {
    location.hash = href("objects", { bucket, prefix, deleted, ...parameters });
  };
  const onsubmit = (event) => {
    event.preventDefault();
    go({ prefix: folder + filter.value });
  };
  const toolbar = h(
    ".toolbar",
    breadcrumbs(bucket, folder),
    h("form", { role: "search", onsubmit }, filter),
    h(
      "label.check",
      h("input", {
        type: "checkbox",
        checked: Boolean(deleted),
        onchange: () => go({ deleted: deleted ? "" : "1" }),
      }),
      "Show deleted",
    ),
  );
  const dropping = {
    ondragover: (event) => event.preventDefault(),
    ondrop: (event) => {
      event.preventDefault();
      send(event.dataTransfer.files);
    },
  };
  return [
    bucketHeader(
      bucket,
      "objects",
      button("Upload", () => chooser.click(), "primary"),
      chooser,
    ),
    h(".card", dropping, toolbar, list),
  ];
}
