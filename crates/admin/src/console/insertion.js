// Adds a route to the text of a gateway document, and leaves the other entries, the comments and the formatting as they are.
//
// The text is scanned, not validated. The nodes validate the result, and the user reviews it as a diff.

import { blockLines, flowText } from './yaml_writer.js';

/** A token of a flow collection: a comment, a quoted string, a punctuation mark, or a plain scalar. */
const FLOW_TOKEN = /#.*|"(?:[^"\\]|\\[^])*"|'(?:[^']|'')*'|[[\]{},:]|(?=\S)(?:[^\s[\]{},:]|:(?![\s[\]{},])|[ \t]+(?=[^\s#[\]{},:]))+/g;

/** Matches up to the first character of a line's content, unless that is a comment, a directive or the marker `---`. */
const CONTENT_LINE = /^(?:--- +(?=\{)|(?!---|%))( *)[^\s#]/m;

const splice = (text, start, end, inserted) => text.slice(0, start) + inserted + text.slice(end);
const indentation = (line) => line.search(/\S/);

/** Returns the tokens of the flow collection that begins at `start`, each as `{token, end, depth}`, or `null` if the collection is not closed. */
function flowTokens(text, start) {
  const tokens = [];
  let depth = 0;
  for (const { 0: token, index } of text.slice(start).matchAll(FLOW_TOKEN)) {
    if (token.startsWith('#')) continue;
    if (token === ']' || token === '}') depth -= 1;
    tokens.push({ token, end: start + index + token.length, depth });
    if (token === '[' || token === '{') depth += 1;
    if (depth === 0) return tokens;
  }
  return null;
}

/** Appends an item to the flow collection that begins at `start`. */
function appendToFlow(text, start, item) {
  const tokens = flowTokens(text, start);
  if (!tokens) return null;
  const [last, closing] = tokens.slice(-2);
  const comma = tokens.length > 2 && last.token !== ',' ? ',' : '';
  const lineEnd = text.indexOf('\n', last.end);
  if (lineEnd < 0 || lineEnd >= closing.end) return splice(text, last.end, last.end, `${comma}${tokens.length > 2 ? ' ' : ''}${item}`);
  // The closing bracket is on a later line, so the item gets its own line, after any comment on the previous item.
  const lineStart = text.lastIndexOf('\n', last.end - 1) + 1;
  const indent = ' '.repeat(indentation(text.slice(lineStart, lineEnd)) + (tokens.length > 2 ? 0 : 2));
  return splice(text, last.end, lineEnd, `${comma}${text.slice(last.end, lineEnd)}\n${indent}${item}`);
}

/** Adds the route to a document that is one flow mapping, such as JSON. */
function addToFlowDocument(text, start, route) {
  const tokens = flowTokens(text, start);
  if (!tokens) return null;
  const key = tokens.findIndex(({ token, depth }, index) => depth === 1 && /^(["']?)routes\1$/.test(token) && tokens[index + 1].token === ':');
  if (key < 0) return appendToFlow(text, start, `routes: [${flowText(route)}]`);
  const { token, end } = tokens[key + 2];
  if (token === '[') return appendToFlow(text, end - 1, flowText(route));
  return token === 'null' ? splice(text, end - token.length, end, `[${flowText(route)}]`) : null;
}

const itemText = (route, indent) => blockLines([route]).map((line) => `\n${' '.repeat(indent)}${line}`).join('');

/** Appends the route to a block list, which may be empty. `start` is the end of the line with the list's key. */
function appendToBlock(text, start, keyIndent, route) {
  let [offset, end, itemIndent] = [start, start, null];
  for (const line of text.slice(start).split('\n').slice(1)) {
    offset += 1 + line.length;
    const indent = indentation(line);
    if (indent < 0) continue;
    const isItem = /^ *-( |$)/.test(line);
    if (line[indent] === '#') {
      // A comment that is indented further than the items belongs to the last item, or is a line of its block scalar.
      if (itemIndent != null && indent > itemIndent) end = offset;
      continue;
    }
    if (indent <= keyIndent && !isItem) break;
    if (itemIndent == null && !isItem) return null;
    itemIndent ??= indent;
    end = offset;
  }
  return splice(text, end, end, itemText(route, itemIndent ?? keyIndent + 2));
}

/** Returns `text` with `route` as its last route, or `null` if the list of routes cannot be located, for example because it is an alias. */
export function addRoute(text, route) {
  const first = CONTENT_LINE.exec(text);
  const indent = first?.[1] ?? '';
  if (first?.[0].endsWith('{')) return addToFlowDocument(text, first.index + first[0].length - 1, route);
  const key = new RegExp(`^${indent}(["']?)routes\\1 *:(?: +&\\S+)?`, 'm').exec(text);
  if (!key) {
    const end = /^\.\.\.\s*$/m.exec(text)?.index ?? text.length;
    const separator = end === 0 || text[end - 1] === '\n' ? '' : '\n';
    return splice(text, end, end, `${separator}${indent}routes:${itemText(route, indent.length + 2)}\n`);
  }
  const valueStart = key.index + key[0].length;
  const rest = text.slice(valueStart);
  // A block list begins below the key. It replaces an empty value on the key's line, but not the comment after that value.
  const keyLine = /^( +(?:\[ *\]|null|~))?( *| +#.*)$/.exec(rest.split('\n', 1)[0]);
  const bracket = /^(?:\s|#.*\n)*\[/.exec(rest);
  if (bracket && !keyLine?.[1]) return appendToFlow(text, valueStart + bracket[0].length - 1, flowText(route));
  if (!keyLine) return null;
  const [line, , comment] = keyLine;
  return appendToBlock(splice(text, valueStart, valueStart + line.length, comment), valueStart + comment.length, indent.length, route);
}
