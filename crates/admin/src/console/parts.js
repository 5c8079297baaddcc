// What several pages are made of.

import { h } from './dom.js';

/** Characters without a space from which on a line may break within them. An address of IPv4 with its port has fewer. */
const WORD_MAX = 24;

/** Values that a sparkline has room for: as many as a node remembers. */
export const SAMPLES = 60;

/** A text whose long words, such as a URL, may break anywhere. Numbers and other short words never do. */
export function breakable(text) {
  if (text.length <= WORD_MAX) return text;
  return text.split(/(\s+)/).map((word) => (word.length > WORD_MAX ? h('span', { class: 'long' }, word) : word));
}

/** A word with a mark beside it: `good`, `warn`, `bad`, or neither. */
export function state(word, level) {
  return h('span', { class: `state ${level ?? ''}` }, h('span', {}, breakable(word)));
}

/** How a value went; old ones are at the left. */
export function sparkline(values) {
  const width = 120;
  const height = 32;
  if (values.length < 2) return h('svg', { class: 'spark', viewBox: `0 0 ${width} ${height}`, 'aria-hidden': 'true' });
  const most = Math.max(...values, 1e-9);
  const step = width / (SAMPLES - 1);
  const left = width - (values.length - 1) * step;
  const points = values.map((value, place) => `${(left + place * step).toFixed(1)} ${(height - 1 - (value / most) * (height - 3)).toFixed(1)}`);
  const line = `M${points.join('L')}`;
  return h('svg', { class: 'spark', viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    h('path', { class: 'area', d: `${line}L${width} ${height}L${left.toFixed(1)} ${height}Z` }),
    h('path', { class: 'line', d: line }));
}

export function notice(level, ...content) {
  return h('p', { class: `notice ${level}` }, ...content);
}

/** Names the nodes whose word a page lacks. */
export function without(missing) {
  return missing.length > 0 && notice('warn', `Data is incomplete: no response in time from ${missing.join(', ')}.`);
}

/** Of a page with those parameters that have a value. */
export function address(page, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
  return `#/${page}${query.size ? `?${query}` : ''}`;
}

/** The generated name of a route, such as `api:www.example.com`, may break before its host. */
export function link(page, parameters, text) {
  const segments = text.length > WORD_MAX ? [text] : text.split(/(?<=\w:)(?=[a-z*][^:]*\.)/);
  return h('a', { href: address(page, parameters) }, segments.map((segment, index) => [index > 0 && h('wbr'), breakable(segment)]));
}

/** Renders pairs of a name and a value, except those without a value. */
export function facts(rows) {
  return h('dl', { class: 'steps' }, rows.filter(([, value]) => value).map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));
}

/** Takes the reader to a result that may be out of sight. */
export function reveal(id) {
  const result = document.getElementById(id);
  result?.focus({ preventScroll: true });
  result?.scrollIntoView({ block: 'nearest' });
}

/** A labelled field; `input` is made by the caller. */
export function field(label, input) {
  return h('label', { class: 'field' }, h('span', {}, label), input);
}

/** Rows in one of whose `texts` the filter is. */
export function matching(filter, rows, texts) {
  const wanted = (filter ?? '').trim().toLowerCase();
  return wanted ? rows.filter((row) => texts(row).some((text) => text?.toLowerCase().includes(wanted))) : rows;
}

/** The field of the parameter `filter`. */
export function filterField(context, label) {
  const oninput = (event) => context.go({ filter: event.target.value, service: null, after: null });
  return h('form', { class: 'filter', role: 'search', onsubmit: (event) => event.preventDefault() },
    field(label, h('input', { id: 'filter', type: 'search', value: context.parameters.filter ?? '', oninput })));
}
