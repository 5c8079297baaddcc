// Forms and buttons that change consumers and bans, and the notice that reports the result.

import { Lost, isUnknown, write } from './api.js';
import { h } from './dom.js';
import { field, link, notice, reveal } from './parts.js';

/** The number of rows on one page of a list. */
export const PAGE_ROWS = 50;

let result = null;
let isBusy = false;

export function clearResult() {
  result = null;
}

// A new key must not stay on the screen after the user has left its consumer.
window.addEventListener('hashchange', clearResult);

export const resultNotice = () => h('div', { id: 'result', role: 'status', tabindex: '-1' }, result?.());

function describeFailure(error) {
  if (isUnknown(error)) return 'The outcome is unknown. Check the list before you try again.';
  return error.problems.map(({ path, problem, suggestion }) => [path, problem, suggestion].filter(Boolean).join(': ')).join('; ') || error.message;
}

/** Sends a change and reloads the page. `describe` turns the response into the notice, and `next` are the page's parameters afterwards. */
export async function change(context, [method, path, body], describe, next = {}) {
  if (isBusy) return;
  const { page } = context;
  let parameters = {};
  isBusy = true;
  try {
    const { value, unreached } = await write(method, path, body);
    result = () => [notice('good', describe(value)), unreached && notice('warn', `These nodes apply the change when they return: ${unreached}.`)];
    parameters = next;
  } catch (error) {
    result = () => notice('bad', describeFailure(error));
  }
  isBusy = false;
  if (context.page !== page) return clearResult();
  context.go(parameters);
  reveal('result');
}

/** Runs an action that changes nothing, and reports only its failure. */
export async function attempt(context, action) {
  try {
    await action();
  } catch (error) {
    result = () => notice('bad', error instanceof Lost ? 'The node did not respond.' : describeFailure(error));
    context.go({});
    reveal('result');
  }
}

/** A form in one row. Its fields keep their input while the page reloads, until `key` changes. */
export function form(key, fields, button, submit) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit(Object.fromEntries([...new FormData(event.target)].map(([name, value]) => [name, value.trim() || undefined])));
  };
  return h('form', { class: 'filter entry', 'data-key': key, 'data-own': 'yes', onsubmit }, fields, h('button', { class: 'main', type: 'submit' }, button));
}

export const input = (label, name, attributes) => field(label, h('input', { name, autocomplete: 'off', ...attributes }));

/** A selection among `options`, which are pairs of a value and its label. */
export function choice(label, name, options, selected) {
  return field(label, h('select', { name }, options.map(([value, text]) => h('option', { value, selected: value === selected }, text))));
}

/** Links to the first and the next page of a list that is sorted by the field `key`. */
export function pageLinks({ rows, total }, key, { page, loadedParameters: parameters }) {
  const from = (after, text) => link(page, { ...parameters, after }, text);
  return total > rows.length && h('p', { class: 'actions' }, parameters.after && from(null, 'First page'), rows.length === PAGE_ROWS && from(rows.at(-1)[key], 'Next page'));
}
