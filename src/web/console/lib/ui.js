// The console's building blocks. Text becomes text nodes only: no string is ever parsed as markup.

import { patchChildren } from "./patch.js";

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element[name] = value;
    else if (name === "style") Object.assign(element.style, value);
    else if (value !== false && value != null)
      element.setAttribute(name, value === true ? "" : value);
  }
  return show(element, children);
}

/**
 * Replaces the children of an element. Arrays are flattened; false, null, undefined and empty strings
 * are left out.
 */
export function show(element, ...children) {
  element.replaceChildren(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}

/** Creates an element from `tag.class.class`, optional attributes, and children. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  return fill(
    document.createElement(tag || "div"),
    { class: classes.join(" ") || null, ...attributes },
    children,
  );
}

export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

const ICONS = {
  overview: "M4 13h6V4H4zm10 7h6v-9h-6zM4 20h6v-3H4zM14 7h6V4h-6z",
  cluster: "M4 4h16v6H4zm0 10h16v6H4zM8 7h.01M8 17h.01",
  buckets: "M4 7c0-4 16-4 16 0s-16 4-16 0l2 11c0 3.5 12 3.5 12 0l2-11",
  keys: "M15 4a5 5 0 1 0 0 10 5 5 0 0 0 0-10zm-3.5 8.500L4 20m2-2 2 2m1-5 2 2",
  traffic: "M4 6h16M4 12h10M4 18h5",
  trace: "M3 12h4l3-7 4 14 3-7h4",
  folder: "M3 6h6l2 2h10v11H3z",
  file: "M6 3h8l4 4v14H6zm8 0v4h4",
};

export const icon = (name) =>
  svg(
    "svg",
    { class: "icon", viewBox: "0 0 24 24", "aria-hidden": "true" },
    svg("path", { d: ICONS[name] }),
  );

/**
 * Shows a name that a stranger may have chosen. Characters that are invisible or reorder text
 * appear as escapes.
 */
export const name = (text) =>
  h(
    "bdi.name",
    text.replace(
      /[\p{Cc}\u200b\u200e\u200f\u202a-\u202e\u2066-\u2069]/gu,
      (letter) => `\\u{${letter.codePointAt(0).toString(16)}}`,
    ),
  );

/** Lists the first few of many names. */
export function nameList(names, limit = 8) {
  const rest = names.length - limit;
  return h(
    "ul",
    names.slice(0, limit).map((text) => h("li", name(text))),
    rest > 0 && h("li", `and ${rest.toLocaleString("en")} more`),
  );
}

/** `tone` is ok, warn, error or plain. */
export const badge = (text, tone = "plain") => h(`span.badge.${tone}`, text);

export const notice = (tone, ...children) =>
  h(`.notice.${tone}`, { role: tone === "error" ? "alert" : null }, children);

/** Shows a message from the server, in which backticks mark a command. */
export const prose = (text) =>
  text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));

export const empty = (title, hint) => h(".empty", h("strong", title), hint && h("p", hint));

export const loading = () =>
  h(".empty", { "aria-busy": "true" }, h(".spinner"), h("p", "Loading…"));

export function failure(error, retry) {
  if (error.status === 403) return empty("You have no permission for this", error.message);
  return h(
    ".failure",
    notice("error", prose(error.message)),
    error.status === 503 &&
      h(
        "small",
        "The cluster cannot serve this now. An administrator can see why in the overview.",
      ),
    retry && button("Try again", retry),
  );
}

export const header = (title, ...actions) =>
  h("header.page", h("h1", { tabindex: -1 }, title), h(".actions", actions));

export const card = (title, body, ...actions) =>
  h(
    "section.card",
    { "aria-label": title },
    h("header", h("h2", title), h(".actions", actions)),
    body,
  );

export const facts = (rows) =>
  h(
    "dl",
    rows.filter(Boolean).map(([term, value]) => [h("dt", term), h("dd", value)]),
  );

export function meter(fraction, label, tone = "accent") {
  const percent = Math.round(100 * Math.min(1, fraction || 0));
  return h(
    `.meter.${tone}`,
    { role: "progressbar", "aria-label": label, "aria-valuenow": percent },
    h("span", { style: { width: `${percent}%` } }),
  );
}

function columnOf(column) {
  if (typeof column !== "string") return column;
  const [title, ...kinds] = column.split("|");
  return { title, kinds: kinds.join(".") };
}

/**
 * A column is given by its title, followed by `|number` to align it right, or `|wide` to hide it on
 * narrow screens. It can also be an object with the `title`, the `kinds` and the sort `order`. A
 * row is an array of cells, and may have a `key` for `refresh`.
 */
export function table(columns, rows) {
  const all = columns.map(columnOf);
  const selector = (tag, { kinds }) => (kinds ? `${tag}.${kinds}` : tag);
  const head = all.map((column) =>
    h(
      selector("th", column),
      { scope: "col", "aria-sort": column.order },
      column.title || h("span.unseen", "Actions"),
    ),
  );

  const body = rows.map((cells) =>
    h(
      "tr",
      { "data-key": cells.key },
      cells.map((cell, index) => h(selector("td", all[index]), cell)),
    ),
  );
  return h(".scroll", { tabindex: 0 }, h("table", h("thead", h("tr", head)), h("tbody", body)));
}

export function toast(text, tone = "ok") {
  const element = h(`.toast.${tone}`, prose(text));
  document.querySelector(".toast.ok")?.remove();
  document.getElementById("toasts").append(element);
  setTimeout(() => element.remove(), tone === "error" ? 12000 : 4000);
}

/** A button that ignores clicks while its action runs, and reports the action's error. */
export function button(text, action, kind = "plain", attributes = {}) {
  // Take the element from the event, because `refresh` may have moved this handler to another
  // element.
  const onclick = async ({ currentTarget: element }) => {
    if (element.ariaDisabled) return;
    element.ariaDisabled = "true";
    try {
      await action();
    } catch (error) {
      toast(error.message, "error");
    }
    element.ariaDisabled = null;
  };

  return h(`button.${kind}`, { type: "button", onclick, ...attributes }, text);
}

/**
 * An element that shows the result of `render(reload)`. It shows a spinner until the result is
 * ready, or the error if `render` fails.
 */
export function lazy(render) {
  const element = h("div", loading());
  const reload = () =>
    render(reload).then(
      (content) => show(element, content),
      (error) => show(element, failure(error, reload)),
    );
  reload();
  return element;
}

/** Renders the current page again. */
export const reloadPage = () => dispatchEvent(new HashChangeEvent("hashchange"));

/** Calls `step` repeatedly for as long as `element` is in the document. */
export async function poll(element, step, intervalMs = 2000) {
  do {
    if (!document.hidden) await step();
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
  } while (element.isConnected);
}

/** Like `show`, but changes only what differs, and so keeps the focus and the selected text. */
export const refresh = (element, ...children) => patchChildren(element, h("div", children));

let fields = 0;

export function field(label, control, hint) {
  control.id = `field-${fields++}`;
  if (hint) control.setAttribute("aria-describedby", `${control.id}-hint`);
  return h(
    ".field",
    h("label", { for: control.id }, label),
    control,
    hint && h("small", { id: `${control.id}-hint` }, hint),
  );
}

export const input = (name, attributes = {}) =>
  h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });

/**
 * Returns a text field's value. The field drops line breaks, so if it was not edited, this returns
 * the original text.
 */
function valueOf(control) {
  const isUnedited = control.value === control.defaultValue.replace(/[\r\n]/g, "");
  return isUnedited ? control.defaultValue : control.value;
}

export const editor = (name, text, placeholder) =>
  h("textarea", { name, rows: 12, spellcheck: "false", placeholder }, text);

export const checkbox = (name, label, checked = false) =>
  h("label.check", h("input", { type: "checkbox", name, checked }), label);

export const select = (name, options, chosen) =>
  h(
    "select",
    { name },
    options.map(([value, text]) => h("option", { value, selected: value === chosen }, text)),
  );

/** Edits a list of keys with values. `pairs()` returns those that have a key. */
export function pairEditor(noun, initial, limit = Infinity) {
  const rows = h(".stack.pairs");
  const addRow = ([key, value] = []) => {
    const position = rows.children.length + 1;
    if (position > limit) return;
    const cell = (label, text) =>
      input("", {
        value: text,
        placeholder: label,
        "aria-label": `${label} of ${noun} ${position}`,
      });
    rows.append(h(".pair", cell("Key", key), cell("Value", value)));
  };

  [...initial, []].forEach(addRow);
  const footer = h(
    ".actions",
    button("Add a row", () => addRow(), "small"),
    h("small", `Clear a key to remove its ${noun}.`),
  );

  const pairs = () => {
    const all = [...rows.children].map((row) => [...row.children].map(valueOf));
    const unnamed = all.slice(initial.length).find(([key, value]) => value && !key);
    if (unnamed) throw new Error(`The value "${unnamed[1]}" needs a key.`);
    return all.filter(([key]) => key);
  };
  return { element: h(".stack.pairs", rows, footer), pairs };
}

/** A form that passes its values to `submit`, and shows any error above its buttons. */
export function form(content, buttons, submit) {
  const problem = h("div");
  const onsubmit = async (event) => {
    event.preventDefault();
    if (element.ariaBusy) return;
    element.ariaBusy = "true";
    show(problem);
    try {
      const values = Object.fromEntries(new FormData(element, event.submitter));
      for (const control of element.querySelectorAll("input[name]:not([type])"))
        values[control.name] = valueOf(control);
      await submit(values);
    } catch (error) {
      show(problem, notice("error", prose(error.message)));
    }
    element.ariaBusy = null;
  };

  const element = h("form", { onsubmit }, content, problem, h("footer", buttons));
  return element;
}

/**
 * Opens a modal dialog, and resolves when it closes. The result is that of `submit` (true if it
 * returns nothing), or false if the dialog was cancelled. If the user chooses the `alternative`
 * button, `values.alternative` is set. `signal` closes the dialog. With `isLasting`, it stays open
 * when the page or the session changes.
 */
export function dialog(title, content, options = {}) {
  const { action, alternative, submit, danger, signal, isLasting } = options;
  return new Promise((resolve) => {
    let result = false;
    let submission;
    const cancel = h(
      "button.plain",
      { type: "button", onclick: () => submission || element.close() },
      action ? "Cancel" : "Close",
    );

    const run = async (values) => {
      result = (await submit?.(values)) ?? true;
      element.close();
    };
    const body = form(
      content,
      [
        cancel,
        alternative && h("button.plain", { name: "alternative", value: "1" }, alternative),
        action && h(danger ? "button.danger.solid" : "button.primary", action),
      ],
      async (values) => {
        // A request that was sent cannot be cancelled.
        cancel.ariaDisabled = "true";
        submission = run(values);
        try {
          await submission;
        } finally {
          submission = null;
          cancel.ariaDisabled = null;
        }
      },
    );

    const oncancel = (event) => submission && event.preventDefault();
    // A browser can close a dialog at any time. Still wait for the submission, whose result may be
    // a new secret.
    const onclose = async () => {
      element.remove();
      await submission?.catch((error) => toast(error.message, "error"));
      resolve(result);
    };

    const element = h("dialog", { "aria-label": title, oncancel, onclose }, h("h2", title), body);
    element.classList.toggle("lasting", Boolean(isLasting));
    document.body.append(element);
    element.showModal();
    signal?.addEventListener("abort", () => element.close());
  });
}

/** A button that opens a form, and calls `reload` after it was saved. */
export function edit(
  text,
  fields,
  submit,
  reload,
  { title = text, danger = false, action = danger ? text : "Save" } = {},
) {
  const open = async () => {
    if (!(await dialog(title, fields(), { action, submit, danger }))) return;
    toast("Saved");
    await reload();
  };
  return button(text, open, danger ? "danger" : "plain");
}

/** Copies a text to the clipboard. `select` selects it on the page. */
export async function copyText(text, select) {
  select();
  // Without TLS, browsers offer only the older interface.
  if (navigator.clipboard) await navigator.clipboard.writeText(text);
  else document.execCommand("copy");
  toast("Copied");
}

/** Shows a value with a button that copies it. */
export function copyable(label, value) {
  const control = input("", { value, readonly: true, onfocus: () => control.select() });
  const copy = () => copyText(value, () => control.select());
  return h(
    ".copyable",
    field(label, control),
    button("Copy", copy, "plain", { "aria-label": `Copy the ${label.toLowerCase()}` }),
  );
}
