// Shows and edits the headers and the user metadata that are stored with an object.

import { orNull, requireUnchanged, s3 } from "../lib/api.js";
import { copyObject } from "./copy.js";
import { dialog, field, h, input, pairEditor } from "../lib/ui.js";

const USER_PREFIX = "x-amz-meta-";
/** The labels of the stored headers, keyed by the names under which the node forwards them. */
const STORED_HEADERS = {
  "x-object-content-type": "Content-Type",
  "x-object-cache-control": "Cache-Control",
  "x-object-content-disposition": "Content-Disposition",
  "x-object-content-encoding": "Content-Encoding",
  "x-object-content-language": "Content-Language",
  "x-object-expires": "Expires",
  "x-amz-website-redirect-location": "Website redirect",
};

// A browser treats the value of a header as one character for each byte.
const toBytes = (text) => String.fromCharCode(...new TextEncoder().encode(text));
const fromBytes = (value) =>
  new TextDecoder().decode(Uint8Array.from(value, (byte) => byte.charCodeAt(0)));

/** User metadata that is not plain ASCII travels as encoded words (RFC 2047). */
function decodeWords(value) {
  const word = /=\?UTF-8\?B\?((?:[a-z\d+/]{4})*(?:[a-z\d+/]{2}==|[a-z\d+/]{3}=)?)\?=( (?==\?))?/gi;
  return fromBytes(value.replace(word, (_, base64) => atob(base64)));
}

const encodeWords = (text) =>
  /^[ -~]*$/.test(text) && !text.includes("=?") ? text : `=?UTF-8?B?${btoa(toBytes(text))}?=`;

/** Returns the stored headers that an object has, as pairs of a label and a value. */
export const storedHeaders = (headers) =>
  Object.entries(STORED_HEADERS)
    .filter(([header]) => headers.has(header))
    .map(([header, label]) => [label, fromBytes(headers.get(header))]);

export const userMetadata = (headers) =>
  [...headers]
    .filter(([header]) => header.startsWith(USER_PREFIX))
    .map(([header, value]) => [header.slice(USER_PREFIX.length), decodeWords(value)]);

/** Returns the headers that give a new version the protection and the ACL of the current one. */
async function inheritedHeaders(object, found) {
  const headers = {};
  const inherit = (header) => (headers[header] = found.get(header));
  if (new Date(found.get("x-amz-object-lock-retain-until-date")) > Date.now())
    ["x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date"].forEach(inherit);
  if (found.get("x-amz-object-lock-legal-hold") === "ON") inherit("x-amz-object-lock-legal-hold");

  const acl = await orNull(s3("GET", { ...object, acl: "" }), (error) => error.status === 403);
  for (const grant of acl?.xml.find("AccessControlList").children ?? []) {
    const group = grant.get("Grantee", "URI");
    const header = `x-amz-grant-${grant.get("Permission").toLowerCase().replace("_", "-")}`;
    if (group) headers[header] = [headers[header], `uri="${group}"`].filter(Boolean).join(", ");
  }
  return headers;
}

/** Lets the user edit the metadata of the current version. */
export async function metadataDialog(object) {
  const head = async () => (await s3("HEAD", object)).headers;
  const editedPart = (found) => [found.get("etag"), storedHeaders(found), userMetadata(found)];
  const found = await head();

  const editor = pairEditor("entry", userMetadata(found));
  const fields = [
    h(
      ".grid.fields",
      Object.entries(STORED_HEADERS).map(([header, label]) =>
        field(label, input(header, { value: fromBytes(found.get(header) ?? "") })),
      ),
    ),
    h("fieldset", h("legend", "User metadata"), editor.element),
    h(
      "small",
      "The object is copied onto itself, and gets a new modification time or version. " +
        "It keeps its tags, and the retention and the ACL that you may read.",
    ),
  ];

  const submit = async (values) => {
    const metadata = {};
    for (const header of Object.keys(STORED_HEADERS)) {
      if (values[header]) metadata[header] = toBytes(values[header]);
    }
    for (const [key, value] of editor.pairs()) {
      if (!/^[\w!#$%&'*+.^`|~-]+$/.test(key))
        throw new Error(`The key "${key}" must consist of letters, digits and hyphens.`);
      metadata[USER_PREFIX + key.toLowerCase()] = encodeWords(value);
    }

    // Read the headers again, because a lock or the storage class may have changed even if the
    // metadata has not.
    const current = await head();
    requireUnchanged(editedPart(found), editedPart(current));
    const inherited = await inheritedHeaders(object, current);
    const headers = { ...inherited, "if-match": current.get("etag") };
    await copyObject(object, current, object, { metadata, headers });
  };

  return dialog("Edit metadata", fields, { action: "Save", submit });
}
