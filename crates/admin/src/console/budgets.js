// Rate limits: how much each admits and refuses now, whom it refuses, and how the nodes share it.

import { all, get } from './api.js';
import { h } from './dom.js';
import { breakable, state, without } from './parts.js';
import { table } from './table.js';
import { NONE, count, rate, span } from './text.js';
import { byName, stats } from './traffic.js';

const load = () => all({ budgets: get('/v1/budgets?stale'), stats: stats() });

function limit({ name, rate, per_ms: per, burst, in_flight: inFlight, key, enforce }) {
  if (/^quota:[^:]+$/.test(name)) return ['the plan’s quota', h('small', {}, 'for each consumer, on all nodes together')];
  if (!key) return 'not shared among nodes';
  const amount = inFlight == null ? `${count(rate)} ${per === 1000 ? 'per second' : `per ${span(per)}`}, burst ${count(burst)}` : `${count(inFlight)} concurrent`;
  return [amount, h('small', {}, breakable(key === 'global' ? 'shared by all clients' : `for each ${key}`), !enforce && ', not enforced')];
}

function refused({ enforce, now }) {
  if (enforce === false || (enforce == null && now.tolerated > 0)) {
    return [state(`would be ${rate(now?.tolerated_rate)}`, now?.tolerated_rate > 0 ? 'warn' : ''), h('small', {}, `${count(now?.tolerated ?? 0)} so far`)];
  }
  return now?.refused_rate > 0 ? state(rate(now.refused_rate), 'warn') : rate(now?.refused_rate);
}

function topKeys({ now }) {
  if (!now?.top_keys.length) return NONE;
  return h('span', { class: 'views' }, now.top_keys.map(({ key, refused }) => h('span', { 'data-key': key }, breakable(key), ` (${count(refused)})`)));
}

function view({ budgets, stats }, context) {
  const [shared, traffic] = [byName(budgets), byName(stats.budgets)];
  const rows = [...new Set([...shared.keys(), ...traffic.keys()])].map((name) => ({ name, ...shared.get(name), now: traffic.get(name) }));
  const shares = budgets.flatMap((budget) => budget.nodes.map((node) => ({ ...node, budget })));
  return [
    without(stats.missing),
    table('Budgets', [
      { name: 'Budget', by: (budget) => budget.name, cell: (budget) => budget.name },
      { name: 'Limit', cell: limit },
      { name: 'Admitted/s', number: true, by: ({ now }) => now?.admitted_rate, cell: ({ now }) => rate(now?.admitted_rate) },
      { name: 'Refused/s', number: true, by: ({ now }) => now && now.refused_rate + now.tolerated_rate, cell: refused },
      { name: 'Top refused keys', cell: topKeys },
      { name: 'On partition', wide: true, cell: (budget) => budget.on_partition ?? NONE },
    ], rows, { key: (budget) => budget.name, empty: 'No route uses a cluster-wide budget.', context }),
    shares.length > 0 && [
      h('h2', {}, 'Shares by node'),
      table('Shares by node', [
        { name: 'Budget', cell: (share) => share.budget.name },
        { name: 'Node', cell: (share) => share.node },
        { name: 'Share/s', number: true, cell: (share) => rate(share.lease) },
        { name: 'Demand/s', number: true, cell: (share) => rate(share.demand) },
        { name: 'Admitted', number: true, cell: (share) => count(share.admitted) },
        { name: 'Refused', number: true, cell: (share) => `${share.budget.enforce ? '' : 'would be '}${count(share.refused)}` },
        { name: 'Partitioned for', cell: (share) => (share.floor_ms == null ? NONE : state(span(share.floor_ms), 'warn')) },
      ], shares, { key: (share) => `${share.budget.name} ${share.id}`, context }),
    ],
  ];
}

export default { title: 'Budgets', load, view };
