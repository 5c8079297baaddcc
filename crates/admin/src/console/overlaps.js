// Asks what is to stand where two changes concern the same lines.

import { diff } from './diff.js';
import { h } from './dom.js';
import { plural } from './text.js';

/** Lines that are shown before an overlap, to tell where it is. */
const BEFORE = 2;

/** The text of the parts of a merge; null while one is undecided. */
export function merged(parts) {
  return parts.every((part) => part.lines) ? parts.flatMap((part) => part.lines).join('\n') : null;
}

/** The first part that is undecided. `names` are those of the sides, `mine` and `theirs`; `ondecide` is told when it has its lines. */
export function overlap({ parts, names }, ondecide, oncancel) {
  const place = parts.findIndex((part) => !part.lines);
  const part = parts[place];
  const open = parts.filter((own) => !own.lines).length;
  const before = parts.slice(0, place).flatMap((own) => own.lines);
  const signed = (sign, lines) => lines.map((line) => sign + line);
  const side = (name) => h('div', {}, h('h3', {}, names[name]),
    diff(`${name}-${place}`, names[name], [...signed(' ', before.slice(-BEFORE)), ...signed('-', part.base), ...signed('+', part[name])]));
  const choice = (text, lines) => h('button', { type: 'button', onclick: () => { part.lines = lines; ondecide(); } }, text);
  return h('section', { id: 'overlap', tabindex: '-1' },
    h('h2', {}, `Conflict at line ${before.length + 1}`, open > 1 && h('small', {}, `${plural(open - 1, 'more conflict')} after this`)),
    h('div', { class: 'sides' }, side('mine'), side('theirs')),
    h('p', { class: 'actions', 'data-key': place },
      choice(`Take ${names.mine.toLowerCase()}`, part.mine),
      choice(`Take ${names.theirs.toLowerCase()}`, part.theirs),
      choice('Take both', [...part.theirs, ...part.mine]),
      h('button', { type: 'button', onclick: oncancel }, 'Cancel')));
}
