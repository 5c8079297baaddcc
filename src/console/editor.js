// A text with numbers beside its lines.
//
// Invariant: a key costs nothing for each line. The text is put into the field only when it was changed elsewhere, and only the numbers that
// are in sight are drawn.

import { h } from './dom.js';

/** As in the style sheet. */
const LINE_PX = 20;

/** The field, and the text that it is known to have. */
let shown = { area: null, text: null };
let timer = 0;

/** `fill` gives it its text once it is drawn. */
export function editor({ label, oninput }) {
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
  return h('div', { id: 'editor', class: 'editor' },
    h('pre', { id: 'numbers', 'aria-hidden': 'true', 'data-own': 'yes' }),
    h('textarea', {
      id: 'document',
      'aria-label': label,
      'data-own': 'yes',
      wrap: 'off',
      spellcheck: 'false',
      autocapitalize: 'off',
      readonly: !oninput,
      oninput: oninput ? takeSoon : null,
      onchange: oninput ? take : null,
      onscroll: number,
    }));
}

export function fill(text) {
  const area = document.getElementById('document');
  if (shown.area !== area || shown.text !== text) {
    const { scrollTop, selectionStart } = area;
    area.value = text;
    area.setSelectionRange(selectionStart, selectionStart);
    area.scrollTop = scrollTop;
    shown = { area, text };
  }
  number();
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

/** Takes the reader to a line, from 1. */
export function jump(line) {
  const { area, text } = shown;
  const lines = text.split('\n');
  const start = lines.slice(0, line - 1).reduce((length, own) => length + own.length + 1, 0);
  area.focus();
  area.setSelectionRange(start, start + (lines[line - 1]?.length ?? 0));
  area.scrollTop = (line - 4) * LINE_PX;
}
