// Reads the YAML or JSON of a stored gateway document, because the admin API returns a document only as it was written.
//
// The nodes have validated the text, so this reader reports no errors. Its result is only displayed, and never sent back to the nodes.

const BLANKS = /(?:\s+|#.*|^(?:---|\.\.\.)(?!\S)|^%.*)*/my;
const PROPERTY = /[&!][^\s[\]{},]*/y;
const ALIAS = /\*[^\s[\]{},*]+/y;
const DASH = /-(?!\S)/y;
const COLON = /[ \t]*:/y;
const QUOTED = /"[^"\\]*(?:\\[^][^"\\]*)*"|'[^']*(?:''[^']*)*'/y;
const PLAIN = /(?:[^\s:]|:(?=\S)|[ \t]+(?=[^\s#:]|:\S))+/y;
const FLOW_PLAIN = /(?:[^\s[\]{},:]|:(?=[^\s[\]{},])|\s+(?=[^\s#[\]{},:]))+/y;
const BLOCK_HEADER = /[|>].*/y;
const NEXT_LINE = /\n.*/y;

const KEYWORDS = new Map([['true', true], ['false', false], ['null', null], ['~', null]]);

const fold = (text) => text.replace(/[ \t]*\n\s*/g, (breaks) => '\n'.repeat(breaks.split('\n').length - 2) || ' ');

function unquote(text) {
  if (text.startsWith("'")) return fold(text.slice(1, -1)).replaceAll("''", "'");
  try {
    return JSON.parse(fold(text).replaceAll('\n', '\\n'));
  } catch {
    // The string has an escape sequence that JSON lacks, which is shown as it was written.
    return text.slice(1, -1);
  }
}

function typed(text) {
  if (KEYWORDS.has(text)) return KEYWORDS.get(text);
  return String(Number(text)) === text && Number.isFinite(Number(text)) ? Number(text) : text;
}

/** Builds a mapping from its pairs, and resolves the merge key `<<`. */
function toMapping(pairs) {
  const merged = pairs.filter(([key]) => key === '<<').flatMap(([, value]) => value).flatMap((value) => Object.entries(value ?? {}));
  const own = pairs.filter(([key]) => key !== '<<');
  return Object.fromEntries([...own, ...merged.reverse(), ...own]);
}

class Reader {
  offset = 0;
  anchors = new Map();

  constructor(text) {
    this.text = text;
  }

  /** Consumes and returns the match of a sticky pattern. Returns `undefined` if the pattern does not match at the current offset. */
  take(pattern) {
    pattern.lastIndex = this.offset;
    const match = pattern.exec(this.text)?.[0];
    this.offset += match?.length ?? 0;
    return match;
  }

  isAt(pattern) {
    pattern.lastIndex = this.offset;
    return pattern.test(this.text);
  }

  /** Skips to the next token and returns its column, or -1 at the end of the text. */
  nextColumn() {
    this.take(BLANKS);
    return this.offset < this.text.length ? this.offset - this.text.lastIndexOf('\n', this.offset) - 1 : -1;
  }

  /** Consumes a key with its colon. Returns `undefined`, and consumes nothing, if there is no key. */
  key() {
    const start = this.offset;
    const quoted = this.take(QUOTED);
    const key = quoted ? unquote(quoted) : this.take(PLAIN);
    if (key !== undefined && this.take(COLON)) return key;
    this.offset = start;
  }

  /** Stores the value if `property` is an anchor. */
  define(property, value) {
    if (property.startsWith('&')) this.anchors.set(property.slice(1), value);
    return value;
  }

  /** Reads a value within a block collection at the column `indent`. A list that is the value of a key may begin at that same column. */
  blockValue(indent, isKeyValue) {
    const column = this.nextColumn();
    if (column <= indent && !(isKeyValue && column === indent && this.isAt(DASH))) return null;
    const property = this.take(PROPERTY);
    if (property) return this.define(property, this.blockValue(indent, isKeyValue));
    if ('[{'.includes(this.text[this.offset]) || this.isAt(ALIAS)) return this.flowValue();
    const header = this.take(BLOCK_HEADER);
    if (header) return this.blockScalar(header, indent);
    const items = [];
    while (this.nextColumn() === column && this.take(DASH)) items.push(this.blockValue(column, false));
    if (items.length > 0) return items;
    for (let key; this.nextColumn() === column && (key = this.key()) !== undefined;) items.push([key, this.blockValue(column, true)]);
    if (items.length > 0) return toMapping(items);
    if (this.isAt(QUOTED)) return unquote(this.take(QUOTED));
    const lines = [this.take(PLAIN)];
    while (this.nextColumn() > indent && this.isAt(PLAIN)) lines.push(this.take(PLAIN));
    return typed(lines.join(' '));
  }

  blockScalar(header, indent) {
    const lines = [];
    let ownIndent;
    for (let line; (line = this.take(NEXT_LINE)) !== undefined;) {
      const column = line.slice(1).search(/\S/);
      if (column >= 0 && column < (ownIndent ?? indent + 1)) {
        this.offset -= line.length;
        break;
      }
      if (column >= 0) ownIndent ??= column;
      lines.push(line.slice(1 + (ownIndent ?? line.length)));
    }
    const text = lines.join('\n').trimEnd();
    return (header.startsWith('>') ? fold(text) : text) + (/^\S*-/.test(header) ? '' : '\n');
  }

  flowValue() {
    this.take(BLANKS);
    const property = this.take(PROPERTY);
    if (property) return this.define(property, this.flowValue());
    if (this.isAt(ALIAS)) return this.anchors.get(this.take(ALIAS).slice(1)) ?? null;
    if (this.isAt(QUOTED)) return unquote(this.take(QUOTED));
    const bracket = this.take(/[[{]/y);
    if (!bracket) return typed(fold(this.take(FLOW_PLAIN) ?? 'null'));
    const items = [];
    do {
      this.take(BLANKS);
      if (this.isAt(/[\]}]/y)) break;
      const first = this.flowValue();
      this.take(BLANKS);
      const pair = this.take(COLON) && [first, this.flowValue()];
      if (bracket === '{') items.push(pair || [first, null]);
      else items.push(pair ? toMapping([pair]) : first);
      this.take(BLANKS);
    } while (this.take(/,/y));
    this.take(/[\]}]/y);
    return bracket === '{' ? toMapping(items) : items;
  }
}

/** Returns the content of a document as objects, arrays and scalars, or `null` if the document is empty. */
export const readYaml = (text) => new Reader(text).blockValue(-1, false);
