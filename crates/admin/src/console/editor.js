// A text with numbers beside its lines.
//
// Invariants: a key costs nothing for each line. The text is put into the field only when it was changed elsewhere, and only the numbers that
// are in sight are drawn. Browsers lay out all lines of a field, so a long text is in one only once somebody wants to change it: until then
// it is in blocks, of which they lay out those in sight.

import { h } from './dom.js';

/** As in the style sheet. */
const LINE_PX = 20;
const BLOCK_LINES = 100;

/** Characters from which on a text is long: some 2,000 lines. */
const LONG = 40_000;

/** The field, and the text that it is known to have. */
let shown = { area: null, text: null };
let timer = 0;
let isOpening = false;

/** `fill` gives it its text once it is drawn. Without `oninput` it cannot be changed; `draw` draws the page anew. */
export function editor({ label, text, isChanged, oninput, draw }) {
  const isField = text.length < LONG || isChanged || isOpening || document.getElementById('document')?.nodeName === 'TEXTAREA';
  const common = { id: 'document', 'aria-label': label, 'data-own': 'yes', onscroll: number };
  return [
    !isField && oninput && h('p', { id: 'edit', class: 'actions' }, h('button', { type: 'button', onclick: () => open(draw) }, 'Edit')),
    h('div', { id: 'editor', class: 'editor' },
      h('pre', { id: 'numbers', 'aria-hidden': 'true', 'data-own': 'yes' }),
      isField ? field(common, oninput) : h('div', { ...common, role: 'region', tabindex: '0' })),
  ];
}

function field(common, oninput) {
  const take = ({ target }) => {
    if (shown.area !== target || shown.text === target.value) return;
    shown.text = target.value;
    oninput(shown.text);
  };
  // Some ways to insert a text have an event for each of its lines.
  const takeSoon = (event) => {
    clearTimeout(timer);
    timer = setTimeout(take, 0, { target: event.target });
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
  }
  number();
}

function blocks(text) {
  const lines = text.split('\n');
  const block = (_, place) => h('div', {}, `${lines.slice(place * BLOCK_LINES, (place + 1) * BLOCK_LINES).join('\n')}\n`);
  return Array.from({ length: Math.ceil(lines.length / BLOCK_LINES) }, block);
}

function number() {
  const { area, text } = shown;
  if (!area) return;
  const first = Math.floor(area.scrollTop / LINE_PX);
  const end = first + area.clientHeight / LINE_PX + 2;
  const numbers = [];
  for (let [line, at] = [1, 0]; line <= end; line += 1) {
    if (line > first) numbers.push(line);
    at = text.indexOf('\n', at) + 1;
    if (!at) break;
  }
  const column = document.getElementById('numbers');
  column.textContent = `${numbers.join('\n')}\n\n\n\n`;
  column.scrollTop = area.scrollTop - first * LINE_PX;
}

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
