// The last failed requests of every node: why did this one fail?

import { get, withQuery } from './api.js';
import { h } from './dom.js';
import { breakable, field, state, without } from './parts.js';
import { table } from './table.js';
import { NONE, latency, time } from './text.js';

const FILTERS = { id: 'Request id', route: 'Route', reason: 'Reason', node: 'Node' };

/** What was seen of each, to choose from. */
const choices = { route: new Set(), reason: new Set(), node: new Set() };
const CHOICES_MAX = 200;

/** Of the ids that gogate makes, which are kept in one line. */
const ID_LENGTH = 32;

async function load({ parameters }) {
  // What is pasted comes with spaces, and a reason may be typed as the table has it.
  const wanted = Object.fromEntries(Object.keys(FILTERS).map((name) => [name, parameters[name]?.trim()]));
  const data = await get(withQuery('/v1/failures', { ...wanted, reason: wanted.reason?.replaceAll(' ', '_') }));
  for (const failure of data.failures) {
    for (const [name, seen] of Object.entries(choices)) if (failure[name] && seen.size < CHOICES_MAX) seen.add(failure[name]);
  }
  return { data };
}

/** Where it would have gone, as far as that was known. */
export function target({ route, service, endpoint }) {
  return [route, service !== route && service, endpoint].filter(Boolean).join(' → ') || NONE;
}

function request({ method, host, path, request_id: id }) {
  return [[method, (host ?? '') + (path ?? '')].filter(Boolean).join(' ') || NONE, id && h('small', {}, id.length > ID_LENGTH ? breakable(id) : id)];
}

const COLUMNS = [
  { name: 'Time', cell: (failure) => [h('time', { datetime: failure.at }, time(failure.at)), h('small', {}, breakable(`on ${failure.node}`))] },
  { name: 'Status', cell: (failure) => state(String(failure.status), failure.status >= 500 ? 'bad' : 'warn') },
  { name: 'Reason', cell: (failure) => failure.reason.replaceAll('_', ' ') },
  { name: 'Request', cell: request },
  { name: 'Route → endpoint', cell: target },
  { name: 'Client', cell: (failure) => failure.client ?? NONE },
  { name: 'Duration', number: true, wide: true, cell: (failure) => latency(failure.duration_ms) },
];

function view({ data }, context) {
  const filters = Object.entries(FILTERS).map(([name, label]) => field(label, h('input', {
    id: `by-${name}`,
    type: 'search',
    list: choices[name] && `seen-${name}`,
    value: context.parameters[name] ?? '',
    oninput: (event) => context.go({ [name]: event.target.value }),
  })));
  const isFiltered = Object.keys(FILTERS).some((name) => context.parameters[name]);
  return [
    h('form', { class: 'filter', role: 'search', onsubmit: (event) => event.preventDefault() }, filters,
      Object.entries(choices).map(([name, seen]) => h('datalist', { id: `seen-${name}` }, [...seen].map((value) => h('option', { value }))))),
    without(data.missing),
    table('Failed requests', COLUMNS, data.failures, {
      key: (failure) => `${failure.node} ${failure.at} ${failure.request_id}`,
      empty: isFiltered ? 'No recent failed request matches the filters.' : 'No request has failed since the nodes started.',
      context,
    }),
  ];
}

export default { title: 'Failures', load, view };
