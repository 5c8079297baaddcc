// The bans, and the clients that rate limits and quotas refuse most.

import { all, getList, withQuery } from './api.js';
import { h } from './dom.js';
import { PAGE_ROWS, change, choice, clearResult, form, input, pageLinks, resultNotice } from './forms.js';
import { address, filterField } from './parts.js';
import { table } from './table.js';
import { NONE, count, time } from './text.js';
import { stats } from './traffic.js';

const KINDS = [['network', 'Address or network'], ['consumer', 'Consumer'], ['subject', 'Token subject'], ['jwt_id', 'Token id']];
const DURATIONS = [['10m', '10 minutes'], ['1h', '1 hour'], ['24h', '1 day'], ['168h', '1 week'], ['', 'Until lifted']];
const MOST_REFUSED_MAX = 10;

function load({ parameters: { filter, after } }) {
  return all({ stats: stats(), bans: getList(withQuery('/v1/bans', { search: filter?.trim(), after, limit: PAGE_ROWS, stale: 'true' })) });
}

/** Returns the kind of ban for a refused client, or null if the statistics identify the client only by a hash. */
function kindOf({ limit, key }) {
  // A plan's clients are consumers, even if a name looks like an address.
  if (/^(plan|quota):[^:]+$/.test(limit)) return 'consumer';
  if (key.startsWith('sha256:')) return null;
  return /^(\d+(\.\d+){3}|[\da-f:]+\/64)$/.test(key) ? 'network' : 'consumer';
}

function banForm(context) {
  const { kind, target = '', reason = '' } = context.parameters;
  const submit = (values) => change(context, ['POST', '/v1/bans', { [values.kind]: values.target, for: values.for, reason: values.reason }],
    () => `Banned ${values.target}.`, { kind: null, target: null, reason: null });
  return form(`ban ${kind} ${target}`, [
    choice('Kind', 'kind', KINDS, kind),
    input('Client', 'target', { required: true, value: target }),
    choice('Duration', 'for', DURATIONS, '1h'),
    input('Reason', 'reason', { value: reason }),
  ], 'Ban', submit);
}

function mostRefused({ budgets }, context) {
  const clients = budgets.flatMap(({ name, top_keys: keys }) => keys.map((client) => ({ ...client, limit: name })));
  const select = (client) => kindOf(client)
    && h('a', { href: address('bans', { kind: kindOf(client), target: client.key, reason: `exceeded ${client.limit}` }), onclick: () => window.scrollTo(0, 0) }, 'Ban…');
  return clients.length > 0 && [
    h('h2', {}, 'Most refused clients', h('small', {}, 'in the last one to two minutes')),
    table('Most refused clients', [
      { name: 'Client', cell: ({ key }) => key },
      { name: 'Limit', cell: ({ limit }) => limit },
      { name: 'Refused', number: true, cell: ({ refused }) => count(refused) },
      context.mayWrite() && { name: 'Action', cell: select },
    ].filter(Boolean), clients.sort((one, other) => other.refused - one.refused).slice(0, MOST_REFUSED_MAX), { key: ({ limit, key }) => `${limit} ${key}` }),
  ];
}

function view({ bans, stats }, context) {
  const { filter, after } = context.parameters;
  const rows = bans.rows.map((ban) => {
    const [kind, label] = KINDS.find(([kind]) => kind in ban);
    return { ...ban, target: ban[kind], label };
  });
  const lift = ({ id, target }) => change(context, ['DELETE', `/v1/bans/${id}`], () => `Lifted the ban of ${target}.`);
  return [
    resultNotice(),
    context.mayWrite() && banForm(context),
    mostRefused(stats, context),
    h('h2', {}, filter ? 'Matching bans' : 'All bans', h('small', {}, count(bans.total))),
    filterField(context, 'Client or reason'),
    table('Bans', [
      { name: 'Client', cell: ({ target, label }) => [target, h('small', {}, label)] },
      { name: 'Reason', cell: ({ reason }) => reason || NONE },
      { name: 'Added', wide: true, cell: (ban) => [time(ban.created_at), h('small', {}, ban.by)] },
      { name: 'Ends', cell: ({ expires_at: at }) => (at ? time(at) : 'when lifted') },
      context.mayWrite() && { name: 'Action', cell: (ban) => h('button', { class: 'line', type: 'button', onclick: () => lift(ban) }, 'Lift') },
    ].filter(Boolean), rows, { key: ({ id }) => id, empty: filter || after ? 'No matching bans.' : 'No client is banned.' }),
    pageLinks(bans, 'id', context),
  ];
}

export default { title: 'Bans', load, view, reset: clearResult };
