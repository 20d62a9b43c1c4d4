// Describes elements as plain objects, and updates the document to match a description.
//
// Strings always become text nodes, and nothing here parses HTML, so markup in a subject or a reply stays text.
// An update keeps the existing elements, and with them the focus, typed text and scroll positions.

const SVG = "http://www.w3.org/2000/svg";

/**
 * Describe an element. `name` is a tag with optional classes, such as "td.number".
 * An optional first argument holds the attributes. Among them, `key` identifies the element among its siblings,
 * and `onclick` and the like are event handlers. Children may be nested in arrays; null and false are left out.
 */
export function h(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const hasAttributes = children[0]?.constructor === Object && !children[0].tag;
  const { key, ...attributes } = hasAttributes ? children.shift() : {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return { tag, key, attributes, children };
}

/** Make the children of `parent` match a description. If the focused element goes away, `parent` gets the focus. */
export function render(parent, ...children) {
  const hadFocus = parent.contains(document.activeElement);
  updateChildren(parent, children);
  if (hadFocus && !parent.contains(document.activeElement)) parent.focus({ preventScroll: true });
}

function updateChildren(parent, children) {
  const unused = new Map([...parent.childNodes].map(node => [node.identity, node]));
  const nodes = identify(children).map(([identity, child]) => {
    const node = unused.get(identity) ?? create(parent, child);
    unused.delete(identity);
    node.identity = identity;
    update(node, child);
    return node;
  });
  for (const node of unused.values()) node.remove();
  // Moving an element takes its focus away, so the others are moved around the one that has it.
  let next = null;
  for (const node of nodes.reverse()) {
    const inPlace = node.parentNode === parent && node.nextSibling === next;
    if (!inPlace && !node.contains(document.activeElement)) parent.insertBefore(node, next);
    next = node;
  }
}

/** Pair each child with a name that stays the same between updates: its key, or else its position in the source. */
function identify(children, path = "") {
  return children.flatMap((child, index) => {
    if (Array.isArray(child)) return identify(child, `${path}${index}.`);
    if (child === null || child === undefined || child === false || child === "") return [];
    const place = child.key === undefined ? index : `=${child.key}`;
    return [[`${path}${place} ${child.tag ?? "text"}`, child]];
  });
}

function create(parent, child) {
  if (!child.tag) return document.createTextNode("");
  const isDrawing = child.tag === "svg" || parent.namespaceURI === SVG;
  return isDrawing ? document.createElementNS(SVG, child.tag) : document.createElement(child.tag);
}

function update(node, child) {
  if (!child.tag) {
    if (node.data !== String(child)) node.data = child;
    return;
  }
  for (const name of Object.keys({ ...node.described, ...child.attributes })) {
    const value = child.attributes[name];
    if (name.startsWith("on") || name === "checked" || name === "plot") node[name] = value ?? null;
    else if (value === node.described?.[name]) continue;
    else if (value === null || value === undefined || value === false) node.removeAttribute(name);
    else node.setAttribute(name, value === true ? "" : value);
  }
  node.described = child.attributes;
  if (!child.tag.includes("-")) updateChildren(node, child.children); // a custom element has its own content
}
