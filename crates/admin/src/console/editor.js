// A text with numbers beside its lines, highlighting, and problems at their lines.
//
// The field's own text is transparent. The visible lines are painted, with their colours and problems, into a layer behind the field.
//
// Invariants: a key costs nothing for each line. The text is put into the field only when it was changed elsewhere, and only the numbers that
// are in sight are drawn. Browsers lay out all lines of a field, so a long text is in one only once somebody wants to change it: until then
// it is in blocks, of which they lay out those in sight.

import { h } from './dom.js';
import { highlight } from './highlight.js';

/** As in the style sheet. */
const LINE_PX = 20;
const BLOCK_LINES = 100;

/** The number of lines above the visible ones in which the start of a block scalar is found. */
const CONTEXT_LINES = 200;

/** Characters from which on a text is long: some 2,000 lines. */
const LONG = 40_000;

/** The field, and the text that it is known to have. */
let shown = { area: null, text: null };
let timer = 0;
/** Passes the field's latest input to the page, if `timer` has not done that yet. */
let takePendingInput = () => {};
let isOpening = false;
/** The problems of the text, each with its `line`, or undefined. */
let marked;
/** The inputs of the last paint. */
let painted = [];

const resizes = new ResizeObserver(() => paint());

// A busy tab can be reloaded before `timer` fires, and the saved draft would then lack the last input.
window.addEventListener('pagehide', () => takePendingInput());

/** `fill` gives it its text once it is drawn. Without `oninput` it cannot be changed; `draw` draws the page anew. */
export function editor({ label, text, isChanged, problems, oninput, draw }) {
  marked = problems;
  const isField = text.length < LONG || isChanged || isOpening || document.getElementById('document')?.nodeName === 'TEXTAREA';
  const common = { id: 'document', 'aria-label': label, 'data-own': 'yes', onscroll: paint };
  return [
    !isField && oninput && h('p', { id: 'edit', class: 'actions' }, h('button', { type: 'button', onclick: () => open(draw) }, 'Edit')),
    h('div', { id: 'editor', class: 'editor' },
      h('pre', { id: 'numbers', 'aria-hidden': 'true', 'data-own': 'yes' }),
      h('div', { class: 'layers' },
        h('pre', { id: 'colours', 'aria-hidden': 'true', 'data-own': 'yes' }),
        isField ? field({ ...common, 'aria-invalid': problems?.length > 0 && 'true' }, oninput) : h('div', { ...common, role: 'region', tabindex: '0' }))),
  ];
}

function field(common, oninput) {
  const take = ({ target }) => {
    if (shown.area !== target || shown.text === target.value) return;
    shown.text = target.value;
    oninput(shown.text);
  };
  // Some ways to insert a text have an event for each of its lines.
  const takeSoon = ({ target }) => {
    takePendingInput = () => take({ target });
    clearTimeout(timer);
    timer = setTimeout(takePendingInput, 0);
  };
  const handlers = { oninput: oninput ? takeSoon : null, onchange: oninput ? take : null };
  return h('textarea', { ...common, wrap: 'off', spellcheck: 'false', autocapitalize: 'off', readonly: !oninput, ...handlers });
}

/** Puts a field in the place of the blocks, with the same lines in sight. */
function open(draw) {
  const { scrollTop } = shown.area;
  isOpening = true;
  draw();
  isOpening = false;
  const [start] = placeOf(Math.ceil(scrollTop / LINE_PX) + 1);
  shown.area.setSelectionRange(start, start);
  shown.area.focus();
  shown.area.scrollTop = scrollTop;
}

export function fill(text) {
  const area = document.getElementById('document');
  if (shown.area !== area || shown.text !== text) {
    const { scrollTop, selectionStart } = area;
    if (area.nodeName === 'TEXTAREA') {
      area.value = text;
      area.setSelectionRange(selectionStart, selectionStart);
    } else {
      area.replaceChildren(...blocks(text));
    }
    area.scrollTop = scrollTop;
    shown = { area, text };
    resizes.disconnect();
    resizes.observe(area);
  }
  paint();
}

function blocks(text) {
  const lines = text.split('\n');
  const block = (_, place) => h('div', {}, `${lines.slice(place * BLOCK_LINES, (place + 1) * BLOCK_LINES).join('\n')}\n`);
  return Array.from({ length: Math.ceil(lines.length / BLOCK_LINES) }, block);
}

/** Returns the lines from the index `first` up to `end`, without splitting the whole text. */
function linesBetween(text, first, end) {
  const lines = [];
  for (let [index, at] = [0, 0]; index < end; index += 1) {
    const next = text.indexOf('\n', at);
    if (index >= first) lines.push(text.slice(at, next < 0 ? text.length : next));
    if (next < 0) break;
    at = next + 1;
  }
  return lines;
}

/** Draws the numbers, colours and problems of the visible lines. */
function paint() {
  const { area, text } = shown;
  if (!area?.isConnected) return;
  const [column, layer] = ['numbers', 'colours'].map((id) => document.getElementById(id));
  const first = Math.max(0, Math.floor(area.scrollTop / LINE_PX) - 1);
  const end = first + Math.ceil(area.clientHeight / LINE_PX) + 3;
  const inputs = [area, text, marked, first, end];
  if (inputs.some((input, index) => input !== painted[index])) {
    painted = inputs;
    const start = Math.max(0, first - CONTEXT_LINES);
    const lines = highlight(linesBetween(text, start, end), first - start);
    const messages = lines.map((_, index) => (marked ?? []).filter(({ line }) => line === first + index + 1).map(message).join(' · '));
    const row = (index, ...content) => h('div', { class: messages[index] ? 'faulty' : null }, content, '\n');
    column.replaceChildren(...lines.map((_, index) => row(index, first + index + 1)));
    layer.replaceChildren(...lines.map((nodes, index) => row(index, nodes, messages[index] && h('span', { class: 'message' }, messages[index]))));
  }
  // The content security policy forbids style attributes in markup, but allows this property.
  const top = first * LINE_PX - area.scrollTop;
  column.style.translate = `0 ${top}px`;
  layer.style.translate = `${-area.scrollLeft}px ${top}px`;
}

const message = ({ problem, suggestion }) => [problem, suggestion].filter(Boolean).join(': ').replaceAll('\n', ' ');

/** Where a line, from 1, begins and ends. */
function placeOf(line) {
  const lines = shown.text.split('\n');
  const start = lines.slice(0, line - 1).reduce((length, own) => length + own.length + 1, 0);
  return [start, start + (lines[line - 1]?.length ?? 0)];
}

/** Takes the reader to a line of the field. */
export function jump(line) {
  const { area } = shown;
  area.focus();
  area.setSelectionRange(...placeOf(line));
  area.scrollTop = (line - 4) * LINE_PX;
}
