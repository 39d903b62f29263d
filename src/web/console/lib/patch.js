// Updates a part of the page to match a new version of it, and leaves unchanged nodes in place.
// This preserves the focus, the selected text and the scroll positions.
//
// The elements of the new version may be discarded, so their handlers must not refer to them.

const HANDLERS = ["onclick", "onchange"];

/** Nodes with the same signature stand for the same thing. */
function signature(node) {
  if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
  // A button whose text changes may do something else, and so must not keep the focus.
  const label =
    node.getAttribute("aria-label") ?? (node.localName === "button" && node.textContent);
  return JSON.stringify([node.localName, node.classList[0], node.dataset.key ?? label]);
}

/** Replaces only the middle that differs, so that a selection in the text keeps its ends. */
function patchText(node, text) {
  const old = node.data;
  if (old === text) return;

  const shorter = Math.min(old.length, text.length);
  let start = 0;
  while (start < shorter && old[start] === text[start]) start++;
  let end = 0;
  while (end < shorter - start && old.at(-1 - end) === text.at(-1 - end)) end++;

  // Insert before deleting, to preserve a selection that ends where the old text ends.
  const middle = text.slice(start, text.length - end);
  node.insertData(start, middle);
  node.deleteData(start + middle.length, old.length - start - end);
}

function patchAttributes(element, model) {
  for (const attribute of element.getAttributeNames()) {
    // Keep the attributes that hold live state: a button is disabled while its action runs, and the
    // user opens `details`.
    if (!model.hasAttribute(attribute) && !["aria-disabled", "open"].includes(attribute))
      element.removeAttribute(attribute);
  }

  for (const { name, value } of model.attributes) {
    if (element.getAttribute(name) === value) continue;
    // The security policy allows styles only through this interface.
    if (name === "style") element.style.cssText = value;
    else element.setAttribute(name, value);
  }

  for (const handler of HANDLERS) element[handler] = model[handler];
  if (element.type === "checkbox") element.checked = model.checked;
}

/** Makes the children of `element` match those of `model`. Children may be moved out of `model`. */
export function patchChildren(element, model) {
  const old = [...element.childNodes];
  const signatures = old.map(signature);
  let next = 0;
  for (const wanted of [...model.childNodes]) {
    const index = signatures.indexOf(signature(wanted), next);
    if (index < 0) {
      element.insertBefore(wanted, old[next] ?? null);
      continue;
    }

    old.slice(next, index).forEach((node) => node.remove());
    next = index + 1;
    if (wanted.nodeType === Node.ELEMENT_NODE) {
      patchAttributes(old[index], wanted);
      patchChildren(old[index], wanted);
    } else {
      patchText(old[index], wanted.data);
    }
  }

  old.slice(next).forEach((node) => node.remove());
  return element;
}
