// Tables whose rows stay the same elements, and which the reader may sort.

import { h } from './dom.js';
import { address, breakable } from './parts.js';
import { count } from './text.js';

/** Rows that are shown at first, and how many more on request. */
const ROWS = 100;
const MORE_ROWS = 500;

const alphabet = new Intl.Collator('en', { numeric: true });

/**
 * A column is `{name, cell, number, wide, by}`: `cell` makes its content of a row, `number` sets it to the right, `wide` ones are only there
 * on wide screens, and `by` gives the value to sort by. `key` tells a row from all others, and `below` gives rows that go with it. With
 * `context`, the order and the number of rows are parameters of the page; without, all rows are shown.
 */
export function table(caption, columns, rows, { key, empty, context, below = () => [] }) {
  if (!rows.length) return h('p', { class: 'empty' }, empty);
  const shownMax = context ? Number(context.parameters.rows) || ROWS : Infinity;
  const shown = sorted(rows, columns, context?.parameters).slice(0, shownMax).flatMap((row) => [row, ...below(row)]);
  const kinds = columns.map((column) => [column.number && 'number', column.wide && 'wide'].filter(Boolean).join(' ') || null);
  const cell = (row) => (column, place) => {
    const content = [column.cell(row)].flat(Infinity).map((part) => (typeof part === 'string' ? breakable(part) : part));
    return h(place ? 'td' : 'th', { scope: place ? null : 'row', class: kinds[place], 'data-name': column.name }, h('div', {}, content));
  };
  return [
    h('table', { 'data-key': caption },
      h('caption', { class: 'unseen' }, caption),
      h('thead', {}, h('tr', {}, columns.map((column, place) => head(column, kinds[place], context)))),
      h('tbody', {}, shown.map((row) => h('tr', { 'data-key': key(row) }, columns.map(cell(row)))))),
    rows.length > shownMax && h('p', { class: 'empty', 'data-key': `more of ${caption}` }, `${count(rows.length - shownMax)} more are not shown. `,
      h('a', { href: address(context.page, { ...context.parameters, rows: shownMax + MORE_ROWS }) }, 'Show more')),
  ];
}

/** Numbers begin with the largest, names with A. */
const isDescending = (column, { reverse }) => Boolean(column.number) !== Boolean(reverse);

function head(column, kind, context) {
  if (!column.by || !context) return h('th', { scope: 'col', class: kind }, column.name);
  const { page, parameters } = context;
  const isSorted = parameters.sort === column.name;
  const href = address(page, { ...parameters, sort: column.name, reverse: isSorted && !parameters.reverse && 'yes' });
  const order = isSorted && (isDescending(column, parameters) ? 'descending' : 'ascending');
  return h('th', { scope: 'col', class: kind, 'aria-sort': order }, h('a', { href }, column.name));
}

/** Rows without a value come last in both directions. */
function sorted(rows, columns, parameters) {
  const column = columns.find(({ name, by }) => by && name === parameters?.sort);
  if (!column) return rows;
  const sign = isDescending(column, parameters) ? -1 : 1;
  return rows.toSorted((one, other) => {
    const [a, b] = [column.by(one), column.by(other)];
    if (a == null || b == null) return (a == null) - (b == null);
    return sign * (typeof a === 'string' ? alphabet.compare(a, b) : a - b);
  });
}
