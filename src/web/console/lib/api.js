// Calls the admin API, and sends S3 requests through it. The session's token is kept in the local
// storage of the console's origin, which all its tabs share. It is never put in a cookie, because a
// browser would also send a cookie to other ports.

/** The description of the current session; null while nobody is signed in. */
export let session = null;
/** This tab's copy of the token, so that running work never continues as a different user. */
let token = null;

const authorization = () => ({ authorization: `Bearer ${token}` });
const failure = (status, code, message) => Object.assign(new Error(message), { status, code });
const unreachable = () =>
  failure(
    0,
    "Unreachable",
    "The node is not responding. It may be stopped or frozen, or the network is down. " +
      "If you were making a change, check whether it took effect.",
  );

function endSession(reason) {
  if (localStorage.getItem("token") === token) localStorage.removeItem("token");
  token = null;
  session = null;
  dispatchEvent(new CustomEvent("signout", { detail: reason }));
}

/** Messages for responses without a body, such as those to HEAD. */
const DEFAULT_MESSAGES = {
  400: "The request was refused. The console cannot read an object that is encrypted with a client's key.",
  403: "Access is denied.",
  404: "It does not exist.",
};

function parseErrorBody(body) {
  if (body.startsWith("{")) return JSON.parse(body);
  const element = (name) => decodeEntities(body.match(new RegExp(`<${name}>([^<]*)`))?.[1] ?? "");
  return { code: element("Code"), message: element("Message") };
}

/** Returns the error in a failed response: JSON from the admin API, or XML from S3. */
function errorOf(status, body, sentToken) {
  const { code, message } = parseErrorBody(body);
  // A late rejection of a token that has since been replaced must not end the current session.
  if (session && sentToken === token && (status === 401 || code === "InvalidAccessKeyId")) {
    endSession("Your session has ended. Sign in again.");
  }

  const fallback = DEFAULT_MESSAGES[status] ?? `The request failed with status ${status}.`;
  return failure(status, code, message || fallback);
}

/** Resolves to the result of `request`, or to null if it fails with an error that `isExpected`. */
export async function orNull(request, isExpected) {
  try {
    return await request;
  } catch (error) {
    if (isExpected(error)) return null;
    throw error;
  }
}

function timeLimitMs(path, options) {
  // A node that hangs must not leave its last status on the screen.
  if (path.endsWith("get-status")) return 8000;
  // Only a copy can take long.
  if (options.headers?.["x-amz-copy-source"]) return 3600000;
  return 60000;
}

async function send(path, options) {
  const sentToken = token;
  try {
    const response = await fetch(path, {
      ...options,
      signal: AbortSignal.timeout(timeLimitMs(path, options)),
      headers: { ...authorization(), ...options.headers },
    });
    if (response.ok && options.headers?.range)
      return { content: new Uint8Array(await response.arrayBuffer()) };

    const body = await response.text();
    // A copy can fail after its status was sent.
    const hasErrorBody = /^(<\?[^>]*>)?\s*<Error>/.test(body);
    if (response.ok && !hasErrorBody) return { body, headers: response.headers };
    throw errorOf(response.ok ? 500 : response.status, body, sentToken);
  } catch (error) {
    throw error.status === undefined ? unreachable() : error;
  }
}

async function post(path, request, headers = {}) {
  const { body } = await send(path, {
    method: "POST",
    headers: { "content-type": "application/json", ...headers },
    body: JSON.stringify(request),
  });
  return body && JSON.parse(body);
}

/** Whether the session's key may run admin operations that change the cluster. */
export const mayOperate = () => session.level === "operate";

/** Runs an admin operation, such as `get-status`. */
export const admin = (operation, request = {}) => post(`api/v1/${operation}`, request);

/**
 * Ends a session whose token was replaced, so that no tab can sign out of it any more. If the node
 * is unreachable, the session expires by itself.
 */
function revoke(replaced) {
  const headers = { authorization: `Bearer ${replaced}` };
  fetch("api/console/sign-out", { method: "POST", headers }).catch(console.warn);
}

function beginSession({ token: given, ...described }) {
  // Another tab may have signed in meanwhile.
  const replaced = localStorage.getItem("token");
  if (replaced) revoke(replaced);

  token = given;
  session = described;
  localStorage.setItem("token", token);
}

/**
 * Returns a random id for this browser, by which a node distinguishes it from an attacker who
 * guesses credentials from the same address.
 */
function deviceId() {
  const id = localStorage.getItem("device") ?? crypto.getRandomValues(new Uint32Array(4)).join("-");
  localStorage.setItem("device", id);
  return id;
}

export const signIn = async (credential) =>
  beginSession(await post("api/console/sign-in", credential, { "x-hamster-device": deviceId() }));

export const ssoOffer = async () => JSON.parse((await send("api/console/sso", {})).body);

export const startSso = () => post("api/console/sso/start", {});

/** Begins a session with the provider's response, or returns the roles to choose from. */
export async function finishSso(response) {
  const result = await post("api/console/sso/finish", response, { "x-hamster-device": deviceId() });
  if (result.roles) return result;
  beginSession(result);
}

export const chooseRole = async (choice) =>
  beginSession(await post("api/console/sso/choose", choice));

/** Continues the browser's session, if it has one that is still valid. */
export async function resume() {
  session = null;
  token = localStorage.getItem("token");
  if (!token) return;
  try {
    session = JSON.parse((await send("api/console/session", {})).body);
  } catch (error) {
    if (error.status !== 401) throw error;
  }
}

/** Ends the session. If the node does not confirm that, the tab stays signed in and can try again. */
export async function signOut() {
  // The node may have ended the session already, and the other tabs must still be cleared.
  await orNull(post("api/console/sign-out", {}), (error) => error.status === 401);
  // This tells the other tabs that the user has signed out, rather than that the session has
  // expired.
  localStorage.setItem("signed-out", Date.now());
  endSession();
}

export const checkRights = (places, actions) => post("api/console/rights", { places, actions });

export const shareLink = async (request) => (await post("api/console/share", request)).url;

export const guessedEndpoint = () =>
  `${session.s3_tls ? "https" : "http"}://${location.hostname}:${session.s3_port}`;

/** The URL of the S3 port that the user last entered, or else a guess. */
export const s3Endpoint = () => localStorage.getItem("endpoint") ?? guessedEndpoint();

const ticketLink = async (route, request) =>
  `.${(await post(`api/console/${route}`, request)).url}`;

function save(address) {
  const link = document.createElement("a");
  link.href = address;
  link.download = "";
  link.click();
}

export async function download(bucket, key, versionId) {
  // Check the object first, because the browser would save an error response as the file.
  await s3("HEAD", { bucket, key, versionId });
  save(await ticketLink("download", { bucket, key, version_id: versionId }));
}

export const downloadArchive = async (request) => save(await ticketLink("archive", request));

/** Returns a link at which the browser renders an object as an image, media or a PDF. */
export const previewLink = ({ bucket, key, versionId }, type) =>
  ticketLink("preview", { bucket, key, version_id: versionId, content_type: type });

/** Returns up to `count` bytes from the start of an object. */
export const readStart = async (object, count) =>
  (await send(s3Path(object), { headers: { range: `bytes=0-${count - 1}` } })).content;

function s3Path(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value != null);
  return `api/console/s3?${new URLSearchParams(given)}`;
}

/** Returns the CRC-32 in base64, as the header `x-amz-checksum-crc32` needs it. */
function crc32(bytes) {
  let crc = -1;
  for (const byte of bytes) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (0xedb88320 & -(crc & 1));
  }
  return btoa(String.fromCharCode(...[24, 16, 8, 0].map((shift) => (~crc >>> shift) & 255)));
}

/**
 * Sends an S3 request. `parameters` has the bucket, the key and the query. Returns the body, its
 * XML and the headers.
 */
export async function s3(method, parameters, text, headers = {}) {
  const body = text && new TextEncoder().encode(text);
  // Send no checksum with CompleteMultipartUpload, where the header would describe the whole
  // object.
  const checksum = body && !parameters.uploadId ? { "x-amz-checksum-crc32": crc32(body) } : {};

  const response = await send(s3Path(parameters), {
    method,
    body,
    headers: { ...checksum, ...headers },
  });
  return { ...response, xml: parseXml(response.body) };
}

/** Like a GET by `s3`, but returns null for a setting that is not set. */
export const setting = (parameters) =>
  orNull(s3("GET", parameters), (error) => error.status === 404 && error.code !== "NoSuchBucket");

/**
 * Fails unless `current` equals what the page has `shown`, so that saving a form cannot undo
 * someone else's change.
 */
export function requireUnchanged(shown, current) {
  if (JSON.stringify(shown) !== JSON.stringify(current))
    throw new Error("Somebody has changed this meanwhile. Reload the page, and edit it again.");
}

/**
 * Replaces a setting, unless it has changed since the response `shown`. Without `text`, deletes it.
 */
export async function replaceSetting(parameters, shown, text) {
  requireUnchanged(shown?.body, (await setting(parameters))?.body);
  return text ? s3("PUT", parameters, text) : s3("DELETE", parameters);
}

/** An upload fails if it has neither progress nor a response for this long. */
const STALL_MS = 60000;

/** PUTs a blob, and reports the bytes sent. Returns its ETag. */
export function put(parameters, blob, headers, signal, onProgress) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const sentToken = token;
    const request = new XMLHttpRequest();
    request.open("PUT", s3Path(parameters));
    for (const [name, value] of Object.entries({ ...authorization(), ...headers })) {
      request.setRequestHeader(name, value);
    }

    let timer;
    const awaitProgress = () => {
      clearTimeout(timer);
      timer = setTimeout(() => {
        reject(failure(0, "Unreachable", "The upload has made no progress for a minute."));
        request.abort();
      }, STALL_MS);
    };

    request.upload.onprogress = (event) => {
      awaitProgress();
      onProgress(event.loaded);
    };
    request.onload = () => {
      if (request.status === 200) resolve(request.getResponseHeader("etag"));
      else reject(errorOf(request.status, request.responseText, sentToken));
    };
    request.onerror = () => {
      const message = "The upload was cut off. The node may have refused it or stopped responding.";
      reject(Object.assign(failure(0, "Unreachable", message), { mayBeRefusal: true }));
    };
    request.onabort = () => reject(signal.reason);

    const abort = () => request.abort();
    signal.addEventListener("abort", abort);
    request.onloadend = () => {
      clearTimeout(timer);
      signal.removeEventListener("abort", abort);
    };

    awaitProgress();
    request.send(blob);
  });
}

const ENTITIES = { amp: "&", lt: "<", gt: ">", quot: '"', apos: "'" };

function decodeEntities(text) {
  return text.replace(/&(#?\w+);/g, (entity, name) => {
    // The leading 0 turns "x41" into a hexadecimal number, and leaves "65" decimal.
    if (name[0] === "#") return String.fromCodePoint(Number(`0${name.slice(1)}`));
    return ENTITIES[name] ?? entity;
  });
}

/**
 * An XML element. The console has its own parser, because its security policy forbids the
 * browser's. It reads only the plain XML that Hamster writes.
 */
class Element {
  children = [];
  text = "";

  constructor(name) {
    this.name = name;
  }

  all(...names) {
    return this.children.filter((child) => names.includes(child.name));
  }

  find(...path) {
    return path.reduce((element, name) => element?.all(name)[0], this);
  }

  get(...path) {
    return this.find(...path)?.text;
  }

  /** The `Key` or `Prefix` of a listing with `encoding-type=url`. */
  decoded(name) {
    return this.find(name) && decodeURIComponent(this.get(name).replaceAll("+", " "));
  }

  toString() {
    return String(this.children.length ? xml(this.name, this.children) : xml(this.name, this.text));
  }
}

export function parseXml(text) {
  // A token is a declaration, a tag, or the text between two tags.
  const tokens = text.matchAll(/<\?[^>]*>|<(\/?)([\w:]+)[^>]*?(\/?)>|([^<]+)/g);
  const open = [new Element("")];
  for (const [, closes, name, isEmpty, content] of tokens) {
    if (content) open.at(-1).text += decodeEntities(content);
    else if (closes && open.length > 1) open.pop();
    else if (name) {
      const element = new Element(name);
      open.at(-1).children.push(element);
      if (!isEmpty) open.push(element);
    }
  }
  return open[0].children[0] ?? open[0];
}

const escapeXml = (text) => text.replace(/[&<>\r]/g, (letter) => `&#${letter.charCodeAt(0)};`);

/**
 * Builds XML. Strings and numbers are escaped, and children that are false, null or undefined are
 * left out.
 */
export function xml(name, ...children) {
  const content = children
    .flat()
    .filter((child) => child !== false && child != null)
    .map((child) => (typeof child === "object" ? child : escapeXml(String(child))));
  const text = `<${name}>${content.join("")}</${name}>`;
  return { toString: () => text };
}

/**
 * Returns all items of a paged admin operation. `request(last)` returns the request for the page
 * after the item `last`.
 */
export async function allPages(operation, field, request) {
  const all = [];
  for (;;) {
    const response = await admin(operation, request(all.at(-1)));
    const page = response[field];
    if (page.length === 0) return all;
    all.push(...page);
  }
}
