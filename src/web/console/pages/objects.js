// Browses a bucket by prefix, and acts on a selection of its objects and folders.

import { download, downloadArchive, mayOperate, s3 } from "../lib/api.js";
import { bucketHeader } from "./buckets.js";
import { copyDialog } from "../dialogs/copy.js";
import { deleteDialog } from "../dialogs/delete.js";
import { bytes, counted, exactTime, href, localTime, number, time } from "../lib/format.js";
import { folderOf, listPage, measure, viewName } from "../lib/listing.js";
import { restoreDialog } from "../dialogs/restore.js";
import { rewindDialog } from "../dialogs/rewind.js";
import { rightsAt, rightsOf, withRights } from "../lib/rights.js";
import {
  badge,
  button,
  dialog,
  empty,
  failure,
  field,
  h,
  icon,
  input,
  loading,
  name,
  notice,
  refresh,
  show,
  table,
  toast,
} from "../lib/ui.js";
import { chosenFiles, droppedFiles, upload } from "../dialogs/upload.js";

const PAGE_ENTRIES = 100;
/**
 * The maximum number of entries to sort. S3 lists only by name, so any other order needs the whole
 * folder.
 */
const SORTED_MAX = 10000;
/** The node's limits on a zip file. */
const ARCHIVE_OBJECTS_MAX = 50000;
const ARCHIVE_KEY_BYTES_MAX = 8 << 20;
export const FOLDER_ACTIONS = [
  "GetObject",
  "ListBucket",
  "ListBucketVersions",
  "PutObject",
  "ReadBucketHistory",
];
const ENTRY_ACTIONS = [
  "DeleteObject",
  "DeleteObjectVersion",
  "GetObject",
  "GetObjectVersion",
  "ListBucket",
  "PutObject",
];
/** The last second that has a four-digit year. */
const SECOND_MAX = 253402300799;
const COLUMNS = { name: "Name", size: "Size", modified: "Modified" };

/** Returns the bucket to read: `at` is the second of a view, if the page shows one. */
const sourceOf = ({ bucket, at }, rights) => (at ? viewName(bucket, rights, at) : bucket);

/** Returns the second that an address names, if it is valid. */
export const parseSecond = (at) => (at >= 1 && at <= SECOND_MAX ? Math.trunc(at) : undefined);

/** `tab` is the page to which the links lead. */
export function breadcrumbs({ bucket, at, tab = "objects" }, folder, ...marks) {
  const parts = folder.split("/").slice(0, -1);
  const crumb = (part, index) => {
    const prefix = `${parts.slice(0, index + 1).join("/")}/`;
    return [" / ", h("a", { href: href(tab, { bucket, prefix, at }) }, name(part || "(empty)"))];
  };
  return h(
    "nav.crumbs",
    { "aria-label": "Folders" },
    h("a", { href: href(tab, { bucket, at }) }, name(bucket)),
    marks,
    parts.map(crumb),
  );
}

async function downloadZip(bucket, folder, entries) {
  const total = await measure(bucket, entries, false, ARCHIVE_OBJECTS_MAX);
  if (!total.isComplete || total.keyBytes > ARCHIVE_KEY_BYTES_MAX)
    throw new Error(
      `A zip file holds up to ${number(ARCHIVE_OBJECTS_MAX)} objects, and fewer with long names. ` +
        "Use a tool such as rclone.",
    );

  const keysOf = (isFolder) =>
    entries.filter((entry) => Boolean(entry.isFolder) === isFolder).map((entry) => entry.key);
  await downloadArchive({ bucket, prefix: folder, keys: keysOf(false), folders: keysOf(true) });
  toast(`Downloading ${counted(total.count, "object")} (${bytes(total.bytes)})`);
}

function newFolder(bucket, folder) {
  const submit = async (values) => {
    const key = `${folder}${values.name.replace(/\/+$/, "")}/`;
    try {
      await s3("PUT", { bucket, key }, undefined, { "if-none-match": "*" });
    } catch (error) {
      if (error.code !== "PreconditionFailed") throw error;
    }
    location.hash = href("objects", { bucket, prefix: key });
  };
  const control = input("name", { required: true, pattern: "[^\\/].*" });
  return dialog("New folder", field("Name", control), { action: "Create", submit });
}

/** `sort` is a key of `COLUMNS`, after a minus for the descending order. */
function sorted(entries, sort) {
  const column = sort.replace("-", "");
  const sign = sort.startsWith("-") ? -1 : 1;
  const valueOf = (entry) => (column === "name" || entry.isFolder ? entry.key : entry[column]);
  const compare = (first, second) => {
    if (first.isFolder !== second.isFolder) return first.isFolder ? -1 : 1;
    if (valueOf(first) === valueOf(second)) return 0;
    return valueOf(first) < valueOf(second) ? -sign : sign;
  };
  return entries.toSorted(compare);
}

/** The entries of a folder that have been listed so far. */
class Folder {
  entries = [];
  isComplete = false;
  #cursor;
  #loading = Promise.resolve();

  /** `source` is the name of the bucket to list, or a promise of the name of a view. */
  constructor({ prefix, deleted }, source) {
    this.source = source;
    this.query = { prefix, delimiter: "/", hasVersions: Boolean(deleted) };
  }

  /**
   * Continues the listing until there are more than `count` entries. Concurrent calls run in turn.
   */
  load(count) {
    this.#loading = this.#loading.catch(() => {}).then(() => this.#load(count));
    return this.#loading;
  }

  async #load(count) {
    const bucket = await this.source;
    const folder = folderOf(this.query.prefix);
    // Hide the empty object with the folder's name, which only marks that the folder exists.
    const isShown = (object) => object.isLatest && (object.key !== folder || object.size > 0);
    while (!this.isComplete && this.entries.length <= count) {
      const page = await listPage({ ...this.query, bucket }, this.#cursor);
      this.entries.push(...page.folders, ...page.objects.filter(isShown));
      this.#cursor = page.next;
      this.isComplete = !page.next;
    }
  }
}

/** The table of a folder, with its order, its page and its selection. */
export class Browser {
  element = h("div", loading());
  /** The selected entries, by key. */
  #selection = new Map();
  #shown = [];
  #listed = [];
  #turn = 0;

  constructor(place, rights) {
    this.place = place;
    this.rights = rights;
    // Only the name of a view has to wait for the rights.
    this.source = place.at ? rights.then((known) => sourceOf(place, known)) : place.bucket;
    this.folder = new Folder(place, this.source);
  }

  reload() {
    this.folder = new Folder(this.place, this.source);
    this.#selection.clear();
    return this.open();
  }

  /** Shows another page or sort order. Updates the URL too, so that a reload returns to it. */
  async open(changes) {
    const turn = ++this.#turn;
    const place = Object.assign(this.place, changes);

    try {
      const listed = await this.#list();
      const last = Math.max(1, Math.ceil(listed.length / PAGE_ENTRIES));
      const page = Math.min(last, place.page);
      const shown = listed.slice((page - 1) * PAGE_ENTRIES, page * PAGE_ENTRIES);
      const rights = await rightsOf(
        shown.map(({ key, isFolder }) => ({
          bucket: place.bucket,
          path: key,
          is_object: !isFolder,
        })),
        ENTRY_ACTIONS,
      );
      if (turn !== this.#turn || !this.element.isConnected) return;

      place.page = page;
      this.#listed = listed;
      this.#shown = shown.map((entry, index) => ({ ...entry, may: rights[index].may }));
      if (changes && !place.tab)
        history.replaceState(null, "", href("objects", { ...place, page: page > 1 && page }));
      this.#draw();
    } catch (error) {
      const view =
        error.status === 403 ? await this.#denial(error) : failure(error, () => this.open());
      if (turn === this.#turn) refresh(this.element, view);
    }
  }

  async #list() {
    const { sort, page } = this.place;
    await this.folder.load(sort ? SORTED_MAX : page * PAGE_ENTRIES);
    return sort ? sorted(this.folder.entries, sort) : [...this.folder.entries];
  }

  /** Handles a denied listing, by pointing the user to the folders that the key may use. */
  async #denial(error) {
    const { bucket, prefix, at } = this.place;
    const { may, entrances } = await this.rights;
    const addressOf = (entrance) => href("objects", { bucket, prefix: entrance, at });
    const others = entrances.filter((entrance) => entrance !== prefix);

    if (!at && may("PutObject") && !may("ListBucket"))
      return empty("You may upload here, but not see the objects", "Drop files or folders here.");
    if (others.length === 0) return failure(error);
    if (others.length === 1 && prefix === "" && this.element.isConnected)
      location.replace(addressOf(others[0]));

    const row = (entrance) => [
      h("a.entry", { href: addressOf(entrance) }, icon("folder"), name(entrance)),
    ];
    return table(["Your folders in this bucket"], others.map(row));
  }

  #draw() {
    if (this.#shown.length === 0) return refresh(this.element, this.#nothing());

    const { sort } = this.place;
    const heads = [
      { title: this.#checkbox("Select all on this page", this.#shown), kinds: "choice" },
      this.#sortHead("name"),
      this.#sortHead("size", "number"),
      this.#sortHead("modified", "wide"),
      "|number|wide",
    ];

    refresh(
      this.element,
      this.#selectionBar(),
      Boolean(sort) &&
        !this.folder.isComplete &&
        notice(
          "warn",
          `Only the first ${number(this.#listed.length)} names are sorted. Filter by prefix to see others.`,
        ),
      table(
        heads,
        this.#shown.map((entry) => Object.assign(this.#row(entry), { key: entry.key })),
      ),
      this.#paging(),
    );
  }

  #nothing() {
    const { prefix, at } = this.place;
    if (prefix !== folderOf(prefix)) return empty("No object begins with this prefix");
    if (at) return empty("There were no objects here at this time");
    return empty(prefix ? "This folder is empty" : "This bucket is empty");
  }

  #sortHead(column, kinds) {
    const current = this.place.sort || "name";
    const next = current === column ? `-${column}` : column;
    const order = { [column]: "ascending", [`-${column}`]: "descending" }[current];
    const sort = () => this.open({ sort: next === "name" ? "" : next, page: 1 });
    return { title: button(COLUMNS[column], sort, "sort"), kinds, order };
  }

  #checkbox(label, entries) {
    const onchange = (event) => {
      for (const entry of entries) {
        if (event.target.checked) this.#selection.set(entry.key, entry);
        else this.#selection.delete(entry.key);
      }
      this.#draw();
    };
    const checked = entries.every((entry) => this.#selection.has(entry.key));
    return h("input", { type: "checkbox", "aria-label": label, checked, onchange });
  }

  #row(entry) {
    const { bucket, prefix, deleted, at, tab = "objects" } = this.place;
    const { key, isFolder, isDeleted } = entry;
    const label = name(key.slice(folderOf(prefix).length) || "(this folder's own object)");
    const choice = this.#checkbox(`Select ${key}`, [entry]);
    if (isFolder) {
      const address = href(tab, { bucket, prefix: key, deleted, at });
      return [choice, h("a.entry", { href: address }, icon("folder"), label), "", "", ""];
    }

    // Objects in a view have no link, because an object's page shows only the present.
    const link = at ? h("span.entry") : h("a.entry", { href: href("object", { bucket, key }) });
    return [
      choice,
      show(link, icon("file"), label),
      isDeleted ? badge("deleted") : bytes(entry.size),
      time(entry.modified),
      !isDeleted &&
        entry.may("GetObject") &&
        button("Download", async () => download(await this.source, key), "small", {
          "aria-label": `Download ${key}`,
        }),
    ];
  }

  #selectionBar() {
    const { bucket, prefix, deleted, at } = this.place;
    const folder = folderOf(prefix);
    const all = [...this.#selection.values()];
    const present = all.filter((entry) => !entry.isDeleted);
    if (all.length === 0)
      return h(".selection", h("small", "Select objects or folders to act on them."));

    const allow = (entries, ...actions) =>
      entries.length > 0 &&
      entries.every(
        (entry) => entry.may(...actions) && (!entry.isFolder || entry.may("ListBucket")),
      );
    const get = async () =>
      present.length === 1 && !present[0].isFolder
        ? download(await this.source, present[0].key)
        : downloadZip(await this.source, folder, present);
    const copy = (verb) => button(verb, () => copyDialog(verb, bucket, folder, present), "small");
    const remove = async () =>
      deleteDialog(bucket, all, allow(all, "DeleteObjectVersion"), await this.rights);
    const restorable = all.filter((entry) => at || entry.isDeleted || (deleted && entry.isFolder));
    const restore = async () => restoreDialog(bucket, restorable, at, await this.source);

    // A rewind takes one prefix. It is not offered for a file, whose key may be a prefix of other
    // keys.
    const canRewind = at && mayOperate() && all.length === 1 && all[0].isFolder;
    const rewind = () => rewindDialog({ bucket, prefix: all[0].key, at });
    const clear = () => {
      this.#selection.clear();
      this.#draw();
    };

    return h(
      ".selection",
      { role: "group", "aria-label": "Selection" },
      h("strong", `${number(all.length)} selected`),
      canRewind && button("Rewind", rewind, "small"),
      allow(restorable, at ? "GetObject" : "GetObjectVersion", "PutObject") &&
        button("Restore", restore, "small"),
      allow(present, "GetObject") && button("Download", get, "small"),
      !at && [
        allow(present, "GetObject") && copy("Copy"),
        allow(present, "GetObject", "DeleteObject") && copy("Move"),
        allow(all, "DeleteObject") && button("Delete", remove, "small.danger"),
      ],
      button("Clear", clear, "small"),
    );
  }

  #paging() {
    const { page, sort } = this.place;
    const count = this.#listed.length;
    const hasNext = count > page * PAGE_ENTRIES;
    if (page === 1 && !hasNext) return null;

    const first = (page - 1) * PAGE_ENTRIES + 1;
    const total = this.folder.isComplete || sort ? ` of ${number(count)}` : "";
    const go = (text, to, isPossible) =>
      button(text, () => this.open({ page: to }), "plain", { disabled: !isPossible });
    return h(
      ".actions.paging",
      h("small", `${number(first)} to ${number(first + this.#shown.length - 1)}${total}`),
      go("Previous page", page - 1, page > 1),
      go("Next page", page + 1, hasNext),
    );
  }
}

export function rewindButton({ bucket, prefix, at }) {
  const folder = folderOf(prefix);
  const rewind = () => rewindDialog({ bucket, prefix: folder, at });
  return button(folder ? "Rewind this folder" : "Rewind the bucket", rewind, "primary");
}

function folderActions(place, folder, rights) {
  const { may } = rights;
  const source = sourceOf(place, rights);
  const { bucket, at } = place;

  const chooser = (text, kind, attributes) => {
    const onchange = () => {
      upload(bucket, folder, chosenFiles(control.files));
      control.value = "";
    };
    const control = h("input", { type: "file", hidden: true, onchange, ...attributes });
    return [button(text, () => control.click(), kind), control];
  };

  const everything = [{ key: folder, isFolder: true }];
  const zip = () => downloadZip(source, folder, everything);
  const zipButton = may("ListBucket", "GetObject") && button("Download as zip", zip);
  if (at && mayOperate()) return [zipButton, rewindButton(place)];
  if (at) {
    const restore = () => restoreDialog(bucket, everything, at, source);
    const text = folder ? "Restore this folder" : "Restore all objects";
    return [zipButton, may("ListBucket", "GetObject", "PutObject") && button(text, restore, "primary")];
  }
  return [
    zipButton,
    may("PutObject") && [
      button("New folder", () => newFolder(bucket, folder)),
      chooser("Upload folder", "plain", { webkitdirectory: true }),
      chooser("Upload files", "primary", { multiple: true }),
    ],
  ];
}

/** A form that opens the view of a time that the user picks. */
export function timeControl({ at }, firstSecond, go) {
  const control = input("at", {
    type: "datetime-local",
    step: 1,
    required: true,
    min: localTime(firstSecond * 1000),
    value: localTime(at ? at * 1000 : Date.now()),
  });
  const onsubmit = (event) => {
    event.preventDefault();
    go({ at: new Date(control.value) / 1000, deleted: "" });
  };
  return h(
    "form.actions",
    { "aria-label": "History", onsubmit },
    h("label.check", "As it was at", control),
    h("button.plain", "Show"),
  );
}

export function viewNotice({ bucket, prefix, at }, rights) {
  return notice(
    "plain",
    `This is the bucket as it was at ${exactTime(at * 1000)}. S3 clients can read it as `,
    withRights("code", rights, (known) => viewName(bucket, known, at)),
    ". ",
    h("a", { href: href("objects", { bucket, prefix }) }, "Back to the present"),
  );
}

function toolbar(place, rights) {
  const { bucket, prefix, deleted, at } = place;
  const folder = folderOf(prefix);
  const filter = input("prefix", {
    type: "search",
    value: prefix.slice(folder.length),
    placeholder: "Filter by prefix",
    "aria-label": "Filter by prefix",
  });

  const go = (parameters) => {
    location.hash = href("objects", { bucket, prefix, deleted, at, ...parameters });
  };
  const onsubmit = (event) => {
    event.preventDefault();
    go({ prefix: folder + filter.value });
  };
  const showDeleted = h("input", {
    type: "checkbox",
    checked: Boolean(deleted),
    onchange: () => go({ deleted: deleted ? "" : "1" }),
  });

  return h(
    ".toolbar",
    breadcrumbs(place, folder),
    h("form", { role: "search", onsubmit }, filter),
    withRights(".actions", rights, ({ may, historyFrom }) => [
      historyFrom && may("ReadBucketHistory") && timeControl(place, historyFrom, go),
      historyFrom &&
        mayOperate() &&
        h("a", { href: href("history", { bucket, prefix: folder, at }) }, "Find a time in the chart"),
      !at && (may("ListBucketVersions") || deleted) && h("label.check", showDeleted, "Show deleted"),
    ]),
  );
}

export function objectsPage({ bucket = "", prefix = "", deleted, at, sort = "", page }) {
  const folder = folderOf(prefix);
  const second = parseSecond(at);
  const place = {
    bucket,
    prefix,
    deleted: !second && deleted,
    at: second,
    sort: Object.hasOwn(COLUMNS, sort.replace("-", "")) ? sort : "",
    page: Math.max(1, Math.trunc(page) || 1),
  };

  const rights = rightsAt({ bucket, path: folder }, FOLDER_ACTIONS);
  const browser = new Browser(place, rights);
  const onChange = () => {
    if (browser.element.isConnected) browser.reload();
    else removeEventListener("objectschange", onChange);
  };
  addEventListener("objectschange", onChange);
  browser.open();

  const dropping = {
    ondragover: (event) => event.preventDefault(),
    ondrop: (event) => {
      event.preventDefault();
      if (second) return toast("An earlier time is read-only. Go back to the present.", "error");
      droppedFiles(event.dataTransfer).then(
        (files) => upload(bucket, folder, files),
        (error) =>
          toast(`Nothing was uploaded, because a file cannot be read: ${error.message}`, "error"),
      );
    },
  };

  const hint = ({ may }) => !second && may("PutObject") && "Drop files or folders here to upload them.";
  return [
    bucketHeader(bucket, "objects", rights, (known) => folderActions(place, folder, known)),
    h(
      ".card",
      dropping,
      toolbar(place, rights),
      second && viewNotice(place, rights),
      browser.element,
      withRights("small.hint", rights, hint),
    ),
  ];
}
