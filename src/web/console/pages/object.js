// One object: its preview, properties, versions, tags, lock and shards.

import {
  admin,
  download,
  guessedEndpoint,
  orNull,
  replaceSetting,
  requireUnchanged,
  s3,
  s3Endpoint,
  session,
  setting,
  shareLink,
  xml,
} from "../lib/api.js";
import { MODES } from "./bucket.js";
import { copyObject } from "../dialogs/copy.js";
import { bytes, href, localTime, time } from "../lib/format.js";
import { folderOf } from "../lib/listing.js";
import { metadataDialog, storedHeaders, userMetadata } from "../dialogs/metadata.js";
import { breadcrumbs } from "./objects.js";
import { preview } from "./preview.js";
import { publicBadge, rightsAt, withRights } from "../lib/rights.js";
import {
  badge,
  button,
  card,
  checkbox,
  copyable,
  dialog,
  edit,
  empty,
  facts,
  field,
  h,
  header,
  input,
  lazy,
  name,
  notice,
  pairEditor,
  reloadPage,
  select,
  show,
  table,
  toast,
} from "../lib/ui.js";

const PAGE_VERSIONS = 50;
const TAGS_MAX = 10;
const LIFETIMES = [
  ["3600", "1 hour"],
  ["86400", "1 day"],
  ["604800", "7 days"],
];
const ACTIONS = [
  "DeleteObject",
  "DeleteObjectVersion",
  "GetObjectLegalHold",
  "GetObjectRetention",
  "GetObjectTagging",
  "GetObjectVersion",
  "GetObjectVersionTagging",
  "ListBucketVersions",
  "PutObject",
  "PutObjectLegalHold",
  "PutObjectRetention",
  "PutObjectTagging",
  "PutObjectVersionTagging",
];
const SHARD_TONES = { available: "ok", down: "warn", damaged: "error", missing: "error" };

/** Shows the current version of the key, and reloads the page if it is already shown. */
function revisit({ bucket, key }) {
  const address = href("object", { bucket, key });
  if (location.hash === address) reloadPage();
  else location.hash = address;
}

/**
 * Returns the lifetimes to offer. A link that is signed with temporary credentials expires with
 * them.
 */
function lifetimes() {
  if (!session.expires_ms) return LIFETIMES;
  const left = Math.floor((session.expires_ms - Date.now()) / 1000) - 300;
  const shorter = LIFETIMES.filter(([seconds]) => Number(seconds) < left);
  return [...shorter, [String(left), `Until ${time(Date.now() + left * 1000)}`]];
}

async function share({ bucket, key, versionId }) {
  const fields = [
    field(
      "Valid for",
      select("seconds", lifetimes()),
      "Anyone with the link can download the object, until your key or role is revoked.",
    ),
    field(
      "Address of the S3 port",
      input("endpoint", {
        required: true,
        type: "url",
        value: s3Endpoint(),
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
    if (endpoint !== guessedEndpoint()) localStorage.setItem("endpoint", endpoint);
    else localStorage.removeItem("endpoint");
    return link;
  };

  const link = await dialog("Share a link", fields, { action: "Create link", submit });
  if (link) await dialog("The link is ready", copyable("Link", link));
}

async function remove(object) {
  const effect = object.versionId
    ? "This version will be permanently deleted, unless the bucket's history keeps it."
    : "If the bucket keeps versions or a history, the object can be restored. " +
      "Otherwise it will be permanently deleted.";
  const submit = () => s3("DELETE", object);
  const title = object.versionId ? "Delete the version?" : "Delete the object?";
  const isDeleted = await dialog(
    title,
    [h("p", name(`${object.bucket}/${object.key}`)), h("p", effect)],
    { action: "Delete", danger: true, submit },
  );
  if (!isDeleted) return;

  toast("Deleted");
  if (object.versionId) revisit(object);
  else location.hash = href("objects", { bucket: object.bucket, prefix: folderOf(object.key) });
}

async function restore({ bucket, key, versionId }) {
  const source = { bucket, key, versionId };
  const submit = async () =>
    copyObject(source, (await s3("HEAD", source)).headers, { bucket, key });
  const effect =
    "A copy of this version becomes the current one, without its ACL and its retention. " +
    "If versioning is suspended, the copy replaces the version with the ID null.";
  if (!(await dialog("Restore the version?", h("p", effect), { action: "Restore", submit })))
    return;

  toast("Restored");
  revisit({ bucket, key });
}

function properties(headers) {
  const metadata = [...storedHeaders(headers), ...userMetadata(headers)];
  return facts([
    ["Size", bytes(Number(headers.get("content-length")))],
    ["Modified", time(headers.get("last-modified"))],
    ["ETag", h("code", headers.get("etag").replaceAll('"', ""))],
    headers.has("x-amz-version-id") && ["Version", h("code", headers.get("x-amz-version-id"))],
    ["Encrypted", headers.has("x-amz-server-side-encryption") ? "yes" : "no"],
    headers.has("x-amz-expiration") && [
      "Deleted by lifecycle",
      time(headers.get("x-amz-expiration").split('"')[1]),
    ],
    ...metadata.map((pair) => pair.map(name)),
  ]);
}

async function tags(object, mayChange, reload) {
  const shown = await s3("GET", { ...object, tagging: "" });
  const all = shown.xml.find("TagSet").children.map((tag) => [tag.get("Key"), tag.get("Value")]);

  let editor;
  const fields = () => {
    editor = pairEditor("tag", all, TAGS_MAX);
    return editor.element;
  };
  const submit = () => {
    const set = editor
      .pairs()
      .map(([key, value]) => xml("Tag", xml("Key", key), xml("Value", value)));
    return replaceSetting({ ...object, tagging: "" }, shown, xml("Tagging", xml("TagSet", set)));
  };

  return h(
    ".stack",
    all.length > 0 ? facts(all.map((pair) => pair.map(name))) : h("p.muted", "No tags."),
    mayChange && h(".actions", edit("Edit tags", fields, submit, reload)),
  );
}

async function lock(object, may, reload) {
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

  const retain = async (values) => {
    requireUnchanged(String(current), String(await read("retention")));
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
      may("PutObjectRetention") && edit("Set retention", fields, retain, reload),
      may("PutObjectLegalHold") && button(isHeld ? "Lift legal hold" : "Place legal hold", hold),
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

async function versions({ bucket, key }, may, marker) {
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
    const isReadable = !isMarker && may("GetObjectVersion");
    const isLatest = entry.get("IsLatest") === "true";
    const modified = time(entry.get("LastModified"));
    return [
      [
        !isReadable ? modified : h("a", { href: href("object", object) }, modified),
        " ",
        isLatest && badge("latest", "accent"),
      ],
      h("code", object.versionId),
      isMarker ? badge("delete marker") : bytes(Number(entry.get("Size"))),
      h(
        ".actions",
        isReadable && button("Download", () => download(bucket, key, object.versionId), "small"),
        isReadable &&
          !isLatest &&
          may("PutObject") &&
          button("Restore", () => restore(object), "small"),
        may("DeleteObjectVersion") && button("Delete", () => remove(object), "small.danger"),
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
    [h(".actions", boxes), h("small", `A read needs ${blob.data_shards} of these.`, sharing(blob))],
  ];
}

function sharing({ shared_with: owners = [] }) {
  if (owners.length === 0) return "";

  const names = [...new Set(owners.map(ownerName))];
  const list = names.map((text, index) => [index > 0 && ", ", name(text)]);
  return [" The same shards hold ", list, ". Such a copy adds no redundancy."];
}

function ownerName({ bucket, key, version, upload_id: uploadId }) {
  if (uploadId) return `an upload to ${bucket}/${key}`;
  if (!version) return `${bucket}/${key} in the history`;
  return version === "null" ? `${bucket}/${key}` : `a version of ${bucket}/${key}`;
}

function objectActions(object, may) {
  const { bucket, key, versionId } = object;
  return [
    button("Download", () => download(bucket, key, versionId), "primary"),
    button("Share", () => share(object)),
    may(versionId ? "DeleteObjectVersion" : "DeleteObject") &&
      button("Delete", () => remove(object), "danger"),
  ];
}

/** The cards of a version whose response to HEAD had these headers. */
function attributes(object, headers, may) {
  const tagging = object.versionId ? "ObjectVersionTagging" : "ObjectTagging";
  // Pin the version, so that a lock cannot apply to one that was written after the page had loaded.
  const shownVersion = { ...object, versionId: headers.get("x-amz-version-id") ?? undefined };
  const editMetadata = async () => {
    if (!(await metadataDialog(object))) return;
    toast("Saved");
    reloadPage();
  };

  return h(
    ".grid.halves",
    card("Preview", preview(object, headers)),
    h(
      ".stack",
      card(
        "Properties",
        properties(headers),
        !object.versionId && may("PutObject") && button("Edit metadata", editMetadata, "small"),
      ),
      may(`Get${tagging}`) &&
        card(
          "Tags",
          lazy((reload) => tags(object, may(`Put${tagging}`), reload)),
        ),
      may("GetObjectRetention", "GetObjectLegalHold") &&
        card(
          "Retention",
          lazy((reload) => lock(shownVersion, may, reload)),
        ),
    ),
  );
}

export function objectPage({ bucket = "", key = "", versionId }) {
  const object = { bucket, key, versionId };
  const rights = rightsAt({ bucket, path: key, is_object: true }, ACTIONS);
  const actions = h(".actions");

  const details = async () => {
    if (!bucket || !key) return h(".card", empty("This address names no object"));
    const found = await orNull(s3("HEAD", object), (error) => error.status === 404);
    const { may } = await rights;

    const history =
      may("ListBucketVersions") &&
      card(
        "Versions",
        paged((marker) => versions(object, may, marker)),
      );
    if (!found)
      return h(".stack", notice("warn", "This object does not exist, or was deleted."), history);

    show(actions, objectActions(object, may));
    return h(
      ".stack",
      versionId &&
        notice(
          "plain",
          "This page shows one version. ",
          h("a", { href: href("object", { bucket, key }) }, "Show the current one"),
        ),
      attributes(object, found.headers, may),
      history,
      session.level &&
        card(
          "Shards",
          paged((offset) => shards(object, offset)),
        ),
    );
  };

  return [
    breadcrumbs({ bucket }, folderOf(key), withRights("span.mark", rights, publicBadge)),
    header(name(key.slice(folderOf(key).length) || key), actions),
    lazy(details),
  ];
}
