// Elements, and how a page is brought up to date without losing focus, selection or what is being typed.
//
// Invariant: a value becomes text or an attribute, never HTML, whatever it contains.

const SVG = 'http://www.w3.org/2000/svg';
const DRAWN = new Set(['svg', 'path', 'circle', 'line', 'text']);
const HANDLERS = ['onclick', 'oninput', 'onchange', 'onsubmit', 'onscroll', 'onkeydown', 'onfocus', 'onblur', 'onpointerdown', 'onpointermove', 'onpointerleave'];

/** An element. Of its attributes `true` is one without a value; null and false are none. Handlers and `value` are properties. */
export function h(name, attributes, ...children) {
  const element = DRAWN.has(name) ? document.createElementNS(SVG, name) : document.createElement(name);
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false && child !== ''));
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (key === 'value' || HANDLERS.includes(key)) element[key] = value;
    else if (value != null && value !== false) element.setAttribute(key, value === true ? '' : value);
  }
  return element;
}

/** Text in these is left as it is while some of it is selected. */
const HELD = new Set(['TABLE', 'PRE', 'P', 'UL', 'DL', 'H2']);

/**
 * Makes the children of `element` those that are `wanted`, changing as little as possible. An element with an `id` or a `data-key` stays
 * the same element wherever it goes, and never becomes another one; the others are taken in their order.
 */
export function update(element, wanted) {
  const selection = getSelection();
  arrange(element, wanted, selection.isCollapsed ? null : selection.getRangeAt(0));
}

const identity = (node) => `${node.nodeName} ${node.id || (node.dataset?.key ?? '')}`;

function arrange(element, wanted, selected) {
  const isSelected = (node) => selected?.intersectsNode(node);
  const only = element.firstChild;
  // Most elements have one child.
  if (wanted.length === 1 && only && !only.nextSibling && identity(only) === identity(wanted[0])) return become(only, wanted[0], selected);
  const spare = new Map();
  for (const old of element.childNodes) spare.get(identity(old))?.push(old) ?? spare.set(identity(old), [old]);
  const children = wanted.map((child) => {
    const old = spare.get(identity(child))?.shift();
    if (old) become(old, child, selected);
    return old ?? child;
  });
  for (const gone of [...spare.values()].flat()) gone.remove();
  let next = element.firstChild;
  for (const child of children) {
    // An element that is moved loses focus and selection: the others move around it.
    const stays = child === next || (child.parentNode === element && (child.contains(document.activeElement) || isSelected(child)));
    if (stays) next = child.nextSibling;
    else element.insertBefore(child, next);
  }
}

function become(old, wanted, selected) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return;
  }
  if (HELD.has(old.nodeName) && selected?.intersectsNode(old)) {
    old.toggleAttribute('data-held', true);
    return;
  }
  // A style is the reader's, who has resized a field.
  for (const name of old.getAttributeNames()) if (!wanted.hasAttribute(name) && name !== 'style') old.removeAttribute(name);
  for (const name of wanted.getAttributeNames()) {
    if (old.getAttribute(name) !== wanted.getAttribute(name)) old.setAttribute(name, wanted.getAttribute(name));
  }
  for (const handler of HANDLERS) if (old[handler] !== wanted[handler]) old[handler] = wanted[handler];
  // With `data-own`, what is in an element belongs to it, such as what is typed until it is sent.
  if (wanted.dataset.own) return;
  arrange(old, [...wanted.childNodes], selected);
  if (wanted.nodeName === 'INPUT' && old.value !== wanted.value) old.value = wanted.value;
}
