// One object: its properties, versions, tags, lock and shards. Its content is only ever downloaded,
// never shown.

import { admin, download, orNull, s3, session, setting, shareLink, xml } from "./api.js";
import { MODES, edit } from "./bucket.js";
import { bytes, href, localTime, time } from "./format.js";
import { breadcrumbs, folderOf } from "./objects.js";
import {
  badge,
  button,
  card,
  checkbox,
  copyable,
  dialog,
  empty,
  facts,
  field,
  h,
  header,
  input,
  lazy,
  name,
  notice,
  select,
  show,
  table,
  toast,
} from "./ui.js";

const PAGE_VERSIONS = 50;
const TAGS_MAX = 10;
const LIFETIMES = [
  ["3600", "1 hour"],
  ["86400", "1 day"],
  ["604800", "7 days"],
];
const SHARD_TONES = { available: "ok", down: "warn", damaged: "error", missing: "error" };

/** Shows the current version of the key afresh. */
function revisit({ bucket, key }) {
  const address = href("object", { bucket, key });
  if (location.hash === address) dispatchEvent(new HashChangeEvent("hashchange"));
  else location.hash = address;
}

async function share({ bucket, key, versionId }) {
  const guess = `${session.s3_tls ? "https" : "http"}://${location.hostname}:${session.s3_port}`;
  const fields = [
    field(
      "Valid for",
      select("seconds", LIFETIMES),
      "Anyone with the link can download the object, until this key is revoked.",
    ),
    field(
      "Address of the S3 port",
      input("endpoint", {
        required: true,
        type: "url",
        value: localStorage.getItem("endpoint") ?? guess,
      }),
      "The URL at which recipients of the link can reach the S3 port.",
    ),
  ];
  const submit = async ({ seconds, endpoint }) => {
    await s3("HEAD", { bucket, key, versionId });
    const link = await shareLink({
      bucket,
      key,
      version_id: versionId,
      endpoint,
      seconds: Number(seconds),
    });
    if (endpoint !== guess) localStorage.setItem("endpoint", endpoint);
    else localStorage.removeItem("endpoint");
    return link;
  };
  const link = await dialog("Share a link", fields, { action: "Create link", submit });
  if (link) await dialog("The link is ready", copyable("Link", link));
}

async function remove(object) {
  const effect = object.versionId
    ? "This version will be permanently deleted."
    : "If the bucket keeps versions, the object can be restored. Otherwise it will be permanently deleted.";
  const submit = () => s3("DELETE", object);
  const title = object.versionId ? "Delete the version?" : "Delete the object?";
  const isDeleted = await dialog(title, h("p", effect), { action: "Delete", danger: true, submit });
  if (!isDeleted) return;
  toast("Deleted");
  if (object.versionId) revisit(object);
  else location.hash = href("objects", { bucket: object.bucket, prefix: folderOf(object.key) });
}

async function restore({ bucket, key, versionId }) {
  const headers = {
    "x-amz-copy-source": `${bucket}/${encodeURIComponent(key)}?versionId=${versionId}`,
  };
  const submit = () => s3("PUT", { bucket, key }, undefined, headers);
  const effect =
    "A copy of this version becomes the current one. If versioning is suspended, the copy replaces the version with the ID null.";
  if (!(await dialog("Restore the version?", h("p", effect), { action: "Restore", submit })))
    return;
  toast("Restored");
  revisit({ bucket, key });
}

function properties(headers) {
  const metadata = [...headers]
    .filter(([header]) => header.startsWith("x-amz-meta-"))
    .map(([header, value]) => [name(header.slice("x-amz-meta-".length)), name(value)]);
  return facts([
    ["Size", bytes(Number(headers.get("content-length")))],
    ["Modified", time(headers.get("last-modified"))],
    ["Type", name(headers.get("x-object-content-type") ?? "")],
    ["ETag", h("code", headers.get("etag").replaceAll('"', ""))],
    headers.has("x-amz-version-id") && ["Version", h("code", headers.get("x-amz-version-id"))],
    ["Encrypted", headers.has("x-amz-server-side-encryption") ? "yes" : "no"],
    headers.has("x-amz-expiration") && [
      "Expires",
      time(headers.get("x-amz-expiration").split('"')[1]),
    ],
    ...metadata,
  ]);
}

async function tags(object, reload) {
  const all = (await s3("GET", { ...object, tagging: "" })).xml
    .find("TagSet")
    .children.map((tag) => [tag.get("Key"), tag.get("Value")]);
  const row = ([key, value], index) =>
    h(
      ".pair",
      input(`key${index}`, {
        value: key,
        placeholder: "Key",
        "aria-label": `Key of tag ${index + 1}`,
      }),
      input(`value${index}`, {
        value,
        placeholder: "Value",
        "aria-label": `Value of tag ${index + 1}`,
      }),
    );
  const fields = () => {
    const withEmptyRow = all.length < TAGS_MAX ? [...all, []] : all;
    const rows = h(".stack", withEmptyRow.map(row));
    const addRow = () => {
      if (rows.children.length < TAGS_MAX) rows.append(row([], rows.children.length));
    };
    return [
      rows,
      h(".actions", button("Add a row", addRow, "small")),
      h("small", "Clear a key to remove its tag."),
    ];
  };
  const submit = (values) => {
    const given = [...Array(TAGS_MAX).keys()].filter((index) => values[`key${index}`]);
    const set = given.map((index) =>
      xml("Tag", xml("Key", values[`key${index}`]), xml("Value", values[`value${index}`])),
    );
    return s3("PUT", { ...object, tagging: "" }, xml("Tagging", xml("TagSet", set)));
  };
  return h(
    ".stack",
    all.length > 0 ? facts(all.map((pair) => pair.map(name))) : h("p.muted", "No tags."),
    h(".actions", edit("Edit tags", fields, submit, reload)),
  );
}

async function lock(object, reload) {
  const read = (parameter) => setting({ ...object, [parameter]: "" }).then((found) => found?.xml);
  const both = await orNull(
    Promise.all([read("retention"), read("legal-hold")]),
    (error) => error.code === "InvalidRequest",
  );
  if (!both) return h("p.muted", "The bucket has no Object Lock.");
  const [current, legalHold] = both;
  const mode = current?.get("Mode");
  const until = current?.get("RetainUntilDate");
  const isHeld = legalHold?.get("Status") === "ON";
  const fields = () => [
    field("Mode", select("mode", MODES, mode)),
    field(
      "Retain until",
      input("until", { type: "datetime-local", step: 1, value: until && localTime(until) }),
    ),
    mode === "GOVERNANCE" &&
      checkbox("bypass", "Bypass the current retention, to shorten or remove it"),
    notice("warn", "A compliance retention can only ever be extended."),
  ];
  const retain = (values) => {
    if (values.mode && !values.until) throw new Error("Give the time at which the retention ends.");
    const retention = values.mode
      ? [xml("Mode", values.mode), xml("RetainUntilDate", new Date(values.until).toISOString())]
      : [];
    return s3(
      "PUT",
      { ...object, retention: "" },
      xml("Retention", retention),
      values.bypass ? { "x-amz-bypass-governance-retention": "true" } : {},
    );
  };
  const hold = () =>
    s3(
      "PUT",
      { ...object, "legal-hold": "" },
      xml("LegalHold", xml("Status", isHeld ? "OFF" : "ON")),
    ).then(reload);
  return h(
    ".stack",
    facts([
      ["Retention", mode ? `${mode.toLowerCase()} until ${time(until)}` : "none"],
      ["Legal hold", badge(isHeld ? "on" : "off", isHeld ? "warn" : "plain")],
    ]),
    h(
      ".actions",
      edit("Set retention", fields, retain, reload),
      button(isHeld ? "Lift legal hold" : "Place legal hold", hold),
    ),
  );
}

/**
 * An element that shows one page after another. `load(cursor)` returns its content and the next
 * cursor, if any.
 */
function paged(load, cursor) {
  const element = lazy(async () => {
    const [content, next] = await load(cursor);
    const go = (text, to) => button(text, () => show(element, paged(load, to)));
    return [
      content,
      Boolean(cursor || next) &&
        h(".actions.paging", cursor && go("First page"), next && go("Next page", next)),
    ];
  });
  return element;
}

async function versions({ bucket, key }, marker) {
  const paging = {
    "key-marker": marker && key,
    "version-id-marker": marker,
    "max-keys": PAGE_VERSIONS,
  };
  const { xml: page } = await s3("GET", {
    bucket,
    versions: "",
    prefix: key,
    "encoding-type": "url",
    ...paging,
  });
  const own = page.all("Version", "DeleteMarker").filter((entry) => entry.decoded("Key") === key);
  const row = (entry) => {
    const object = { bucket, key, versionId: entry.get("VersionId") };
    const isMarker = entry.name === "DeleteMarker";
    const isLatest = entry.get("IsLatest") === "true";
    const modified = time(entry.get("LastModified"));
    return [
      [
        isMarker ? modified : h("a", { href: href("object", object) }, modified),
        " ",
        isLatest && badge("latest", "accent"),
      ],
      h("code", object.versionId),
      isMarker ? badge("delete marker") : bytes(Number(entry.get("Size"))),
      h(
        ".actions",
        !isMarker && button("Download", () => download(bucket, key, object.versionId), "small"),
        !isMarker && !isLatest && button("Restore", () => restore(object), "small"),
        button("Delete", () => remove(object), "small.danger"),
      ),
    ];
  };
  const next =
    page.get("IsTruncated") === "true" &&
    page.decoded("NextKeyMarker") === key &&
    page.get("NextVersionIdMarker");
  return [
    own.length > 0
      ? table(["Modified", "Version|wide", "Size|number", "|number"], own.map(row))
      : empty("No versions"),
    next,
  ];
}

async function shards({ bucket, key, versionId }, offset = 0) {
  const { blob_count: count, blobs } = await admin("locate-object", {
    bucket,
    key,
    version_id: versionId,
    offset,
  });
  if (count === 0) return [h("p.muted", "An empty object has no shards."), false];
  const end = offset + blobs.length;
  return [table(["Part", "Size|wide", "Shards"], blobs.map(blobRow)), end < count && end];
}

function shardKind(blob, index) {
  if (blob.data_shards === 1) return "copy";
  return index < blob.data_shards ? "data" : "parity";
}

function blobRow(blob) {
  const boxes = blob.shards.map((shard, index) =>
    h(
      `.shard.${SHARD_TONES[shard.state]}`,
      h("strong", shard.node ?? "not written"),
      h("small", `${shardKind(blob, index)} · drive ${shard.drive} · ${shard.state}`),
    ),
  );
  return [
    String(blob.part || 1),
    bytes(blob.bytes),
    [h(".actions", boxes), h("small", `A read needs ${blob.data_shards} of these.`)],
  ];
}

export function objectPage({ bucket = "", key = "", versionId }) {
  const object = { bucket, key, versionId };
  const actions = h(".actions");
  const details = async () => {
    if (!bucket || !key) return h(".card", empty("This address names no object"));
    const found = await orNull(s3("HEAD", object), (error) => error.status === 404);
    const history = card(
      "Versions",
      paged((marker) => versions(object, marker)),
    );
    if (!found)
      return h(
        ".stack",
        notice(
          "warn",
          "This object does not exist, or was deleted. An earlier version below can be restored.",
        ),
        history,
      );
    show(
      actions,
      button("Download", () => download(bucket, key, versionId), "primary"),
      button("Share", () => share(object)),
      button("Delete", () => remove(object), "danger"),
    );
    return h(
      ".stack",
      versionId &&
        notice(
          "plain",
          "This page shows one version. ",
          h("a", { href: href("object", { bucket, key }) }, "Show the current one"),
        ),
      h(
        ".grid.halves",
        card("Properties", properties(found.headers)),
        h(
          ".stack",
          card(
            "Tags",
            lazy((reload) => tags(object, reload)),
          ),
          card(
            "Retention",
            lazy((reload) => lock(object, reload)),
          ),
        ),
      ),
      history,
      session.level &&
        card(
          "Shards",
          paged((offset) => shards(object, offset)),
        ),
    );
  };
  return [
    breadcrumbs(bucket, folderOf(key)),
    header(name(key.slice(folderOf(key).length) || key), actions),
    lazy(details),
  ];
}
