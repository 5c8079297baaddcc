// Writes values as YAML.

/** The maximum length of a collection that is written on one line. */
const FLOW_LENGTH_MAX = 80;

/** A name, a path, a duration or a size. */
const WORD = /^([a-z/][\w./-]*|\d+(ms|[smhd]|[kmg]ib))$/i;
const KEYWORD = /^(true|false|null|yes|no|on|off)$/i;
const ADDRESS = /^[a-z\d][\w-]*(\.[\w-]+)+:\d+$|^localhost:\d+$/i;

const isCollection = (value) => typeof value === 'object' && value !== null;

/** Returns a value on one line. A string is quoted unless every parser reads it as the same string. */
export function flowText(value) {
  if (Array.isArray(value)) return `[${value.map(flowText).join(', ')}]`;
  if (!isCollection(value)) return typeof value === 'string' && WORD.test(value) && !KEYWORD.test(value) ? value : JSON.stringify(value);
  const pairs = Object.entries(value).map(([key, item]) => `${flowText(key)}: ${flowText(item)}`);
  return pairs.length > 0 ? `{ ${pairs.join(', ')} }` : '{}';
}

const scalarText = (value) => (typeof value === 'string' && ADDRESS.test(value) ? value : flowText(value));

function fitsOneLine(value) {
  return !isCollection(value) || (flowText(value).length <= FLOW_LENGTH_MAX && !(Array.isArray(value) && value.some(isCollection)));
}

/** Returns the lines of a mapping or a list in block style. */
export function blockLines(collection) {
  if (Array.isArray(collection)) {
    return collection.flatMap((item) => (isCollection(item) ? blockLines(item) : [scalarText(item)]).map((line, index) => `${index ? ' ' : '-'} ${line}`));
  }
  const lines = Object.entries(collection).flatMap(([key, value]) =>
    (fitsOneLine(value) ? [`${flowText(key)}: ${scalarText(value)}`] : [`${flowText(key)}:`, ...blockLines(value).map((line) => `  ${line}`)]));
  return lines.length > 0 ? lines : ['{}'];
}
