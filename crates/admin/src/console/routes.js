// The routes of the document with their traffic; the services of a split beside each other.

import { all, getEvery } from './api.js';
import { versions } from './chart.js';
import { forgetDocument, writtenName } from './definitions.js';
import { h } from './dom.js';
import { loadFlow } from './flow.js';
import { clearResult, resultNotice } from './forms.js';
import { purgeSection } from './purge.js';
import { breakable, filterField, link, matching, sparkline, without } from './parts.js';
import { canaries, canaryState, rollouts } from './rollouts.js';
import { routePage } from './route.js';
import { table } from './table.js';
import { percent } from './text.js';
import { byName, columns, history, omitted, stats } from './traffic.js';

async function load({ parameters: { name } }) {
  const data = await all({ document: getEvery(5, '/v1/routes'), stats: stats(), history: history(), versions: versions(), canaries: canaries(), rollouts: rollouts() });
  const route = name && data.document.routes.find((own) => own.name === name);
  return { ...data, flow: route && await loadFlow(route, data.canaries.find((canary) => canary.route === name), data.document) };
}

/** Host and path in one text. */
function place({ host = '', path, path_prefix: prefix, path_regex: regex }) {
  if (regex) return `${host} ~ ${regex}`.trim();
  return host + (path ?? `${(prefix ?? '').replace(/\/$/, '')}/*`);
}

function conditions({ methods, headers, query, listeners, host_regex: hostRegex, cookies = [], exclusions, priority, path_rank: pathRank, internal }) {
  const named = (word, names) => names.length > 0 && `${word} ${names.join(', ')}`;
  return [
    hostRegex && `host ~ ${hostRegex}`, methods.join(', '), named('header', headers), named('query', query), named('cookie', cookies),
    exclusions && `exclusions: ${exclusions}`, priority && `priority ${priority}`, pathRank && `path rank ${pathRank}`,
    named('on', listeners), internal && 'internal redirects only',
  ].filter(Boolean).join('; ');
}

const service = (name) => link('services', { service: name }, name);

/** Rows are routes, the services of a split (`of`), and what no route of the document took (`other`). */
function name(row) {
  if (row.of) return h('span', { class: 'part' }, service(row.name));
  if (row.other) return row.name ? [row.name, h('small', {}, 'not in the document')] : h('em', {}, 'no route');
  return [link('routes', { name: row.name }, row.name), row.policies?.length > 0 && h('small', {}, row.policies.map((policy, index) => [index > 0 && ', ', link('policies', { name: policy }, policy)]))];
}

function destination({ of, other, services, status, files, models, follow_redirect: followsRedirect }) {
  if (of || other) return '';
  if (followsRedirect) return 'internal redirect';
  if (files) return breakable(files);
  if (status) return `responds\u00a0${status}`;
  return [services.map((own, place) => [place > 0 && ', ', service(own)]), models && h('small', {}, breakable(`models ${Object.keys(models).join(', ')}`))];
}

/** Returns the share of a route's cacheable requests that received a stored response, or null if there were none. */
function hitRatio({ totals }) {
  const { hit = 0, stale = 0, revalidated = 0, miss = 0 } = totals?.cache ?? {};
  const hits = hit + stale + revalidated;
  return hits + miss > 0 ? hits / (hits + miss) : null;
}

const HIT_RATIO = { name: 'Cache hit ratio', number: true, by: hitRatio, cell: (row) => hitRatio(row) !== null && percent(hitRatio(row)) };

function list({ document: { routes }, stats, history, canaries }, context) {
  const [traffic, past, known] = [byName(stats.routes), byName(history.routes), byName(routes)];
  const rows = matching(context.parameters.filter, [
    ...routes.map((route) => ({ ...route, place: place(route), totals: traffic.get(route.name), canary: canaries.find((canary) => canary.route === route.name) })),
    ...stats.routes.filter((totals) => !known.has(totals.name)).map((totals) => ({ name: totals.name, other: true, services: [], totals })),
  ], (row) => [row.name, row.place, ...row.services, ...row.policies ?? [], ...Object.keys(row.models ?? {})]);
  // Of a split each service has a row of its own, to compare them.
  const below = (route) => (route.services.length > 1 ? route.services : []).map((own) =>
    ({ name: own, of: route.name, totals: route.totals?.services.find((totals) => totals.name === own) }));
  return [
    h('div', { class: 'toolbar' }, filterField(context, 'Route, host, path or service'), context.mayWrite() && h('a', { class: 'button', href: '#/new-route' }, 'New route')),
    without(stats.missing),
    omitted(stats),
    table('Routes', [
      { name: 'Route', by: (row) => row.name, cell: name },
      { name: 'Host and path', by: (row) => row.place, cell: (row) => row.place && [row.place, h('small', {}, breakable(conditions(row)))] },
      { name: 'Service', by: (row) => row.services[0], cell: (row) => [destination(row), row.canary && h('small', {}, canaryState(row.canary))] },
      ...columns(),
      ...stats.routes.some((route) => route.cache) ? [HIT_RATIO] : [],
      { name: 'Recent traffic', wide: true, cell: (row) => !row.of && past.has(row.name) && sparkline(past.get(row.name).rate) },
      { name: 'Failures', cell: (row) => !row.of && link('failures', row.name ? { route: row.name } : { reason: 'no_route' }, 'show') },
    ], rows, {
      key: (row) => `${row.of ?? ''} ${row.name}`,
      empty: routes.length ? 'No route matches this filter by name, host, path, service or policy.' : 'The configuration has no route.',
      context,
      below,
    }),
    context.mayWrite() && purgeSection(context),
  ];
}

function view(data, context) {
  if (!context.parameters.name) return [resultNotice(), list(data, context)];
  const route = byName(data.document.routes).get(context.parameters.name);
  // Each host in a route's list of hosts is a route of its own, whose traffic counts for the first.
  const siblings = route && data.document.routes.filter((own) => own !== route && writtenName(own.name) === writtenName(route.name));
  return routePage(route && { ...route, siblings, place: place(route), conditions: conditions({ ...route, listeners: [] }) }, data, context);
}

function reset() {
  clearResult();
  forgetDocument();
}

export default { title: 'Routes', load, view, reset };
