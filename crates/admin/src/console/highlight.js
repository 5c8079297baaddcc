// Syntax highlighting for YAML. The result consists of text and `span` elements, and has exactly the characters of the input.

import { h } from './dom.js';

/** Longer lines are not highlighted, which limits the time that one line can take. */
const LINE_LENGTH_MAX = 1000;

/** A comment, a quoted string, a punctuation mark, or a plain scalar. */
const TOKEN = /(?<!\S)#.*|"(?:[^"\\]|\\.)*"?|'(?:[^']|'')*'?|[[\]{},:]|-(?!\S)|(?=\S)(?:\$\{[^}]*\}|[^\s[\]{},:]|:(?=\S)| +(?=[^\s#[\]{},:]))+/g;
const LITERAL = /^(-?\d+(\.\d+)?[a-zA-Z]{0,3}|true|false|null|~)$/;
const BLOCK_SCALAR_START = /^( *(?:- +)*)[^#]*[:-] +[|>][-+\d]*\s*(#.*)?$/;

function tokenClass(token, following) {
  if (token.startsWith('#')) return 'comment';
  if (/^[[\]{},:-]$/.test(token)) return 'punctuation';
  if (/^ *:/.test(following)) return 'key';
  if (/^["']/.test(token)) return 'string';
  return LITERAL.test(token) ? 'literal' : null;
}

function highlightLine(line) {
  const nodes = [];
  let end = 0;
  for (const { 0: token, index } of line.matchAll(TOKEN)) {
    const name = tokenClass(token, line.slice(index + token.length));
    if (!name) continue;
    nodes.push(line.slice(end, index), h('span', { class: `yaml-${name}` }, token));
    end = index + token.length;
  }
  return [...nodes, line.slice(end)];
}

/** Returns the nodes for each line from the index `first` on. Earlier lines are read only to find the start of a block scalar. */
export function highlight(lines, first = 0) {
  let scalarIndent = Infinity;
  return lines.map((line, index) => {
    const indent = line.search(/\S/);
    if (indent < 0 || line.length > LINE_LENGTH_MAX) return [line];
    if (indent > scalarIndent) return [h('span', { class: 'yaml-string' }, line)];
    scalarIndent = BLOCK_SCALAR_START.exec(line)?.[1].length ?? Infinity;
    return index < first ? [] : highlightLine(line);
  }).slice(first);
}
