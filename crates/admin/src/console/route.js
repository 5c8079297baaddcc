// The page of one route: its conditions, diagram, traffic, canary and services.

import { chart } from './chart.js';
import { writtenName } from './definitions.js';
import { h } from './dom.js';
import { flowDiagram, serviceShares } from './flow.js';
import { facts, link, without } from './parts.js';
import { canaryProgress, regressionBanners } from './rollouts.js';
import { table } from './table.js';
import { NONE, percent, rate } from './text.js';
import { byName, columns } from './traffic.js';

function properties(route) {
  return facts([
    ['Host and path', route.place],
    ['Other hosts', route.siblings.length > 0 && route.siblings.map(({ name, host }, index) => [index > 0 && ', ', link('routes', { name }, host ?? name)])],
    ['Conditions', route.conditions],
    ['Internal redirects', route.follow_redirect ? 'follows its own redirect' : route.accel_redirect && 'follows X-Accel-Redirect'],
  ]);
}

function services(route, shares, totals) {
  const traffic = byName(totals?.services ?? []);
  return table('Services of the route', [
    { name: 'Service', cell: (name) => link('services', { service: name }, name) },
    ...route.models ? [] : [{ name: 'Share', number: true, cell: (name) => percent(shares.get(name) / 100) }],
    ...columns((name) => traffic.get(name)),
  ], [...shares.keys()], { key: (name) => name });
}

function models(route) {
  const target = ({ service, model }) => [link('services', { service }, service), model && ` as ${model}`];
  return [
    h('h2', {}, 'Models'),
    table('Models of the route', [
      { name: 'Model', cell: ([name]) => name },
      { name: 'First target', cell: ([, [first]]) => (first ? target(first) : NONE) },
      { name: 'Fallbacks, in order', cell: ([, [, ...rest]]) => (rest.length ? rest.map((own, index) => [index > 0 && ', ', target(own)]) : NONE) },
    ], Object.entries(route.models), { key: ([name]) => name }),
  ];
}

export function routePage(route, data, context) {
  const { stats, history, versions, canaries, rollouts, flow } = data;
  const back = link('routes', {}, 'All routes');
  if (!route) return h('p', { class: 'empty' }, `The configuration has no route ${context.parameters.name}. `, back);
  const totals = byName(stats.routes).get(writtenName(route.name));
  const canary = canaries.find((own) => own.route === route.name);
  const shares = serviceShares(route, canary);
  return [
    h('p', { class: 'links' }, back, link('failures', { route: writtenName(route.name) }, 'Failed requests of this route')),
    without(stats.missing),
    regressionBanners(rollouts.regressions.filter((own) => own.route === route.name), context),
    h('h2', {}, `Route ${route.name}`),
    properties(route),
    flow?.name === route.name ? flowDiagram(route, canary, data) : h('p', { class: 'empty' }, 'Loading…'),
    h('h2', {}, 'Traffic', totals && h('small', {}, `${rate(totals.rate)} requests/s, ${rate(totals.client_error_rate)} 4xx/s, ${rate(totals.error_rate)} 5xx/s`)),
    chart(byName(history.routes).get(writtenName(route.name))?.rate ?? [], history, versions, { label: 'Requests/s', format: (value) => `${rate(value)}/s` }),
    canary && canaryProgress(canary, context),
    route.models && models(route),
    shares.size > 0 && [h('h2', {}, 'Services'), services(route, shares, totals)],
  ];
}
