// The page of one route: its conditions, traffic, services, canary and policies.

import { chart } from './chart.js';
import { h } from './dom.js';
import { link, without } from './parts.js';
import { canaryProgress, regressionBanners } from './rollouts.js';
import { table } from './table.js';
import { NONE, percent, rate } from './text.js';
import { byName, columns } from './traffic.js';

function facts(route) {
  const rows = [
    ['Host and path', route.place],
    ['Conditions', route.conditions || 'none'],
    ['Listeners', link('listeners', {}, route.listeners.join(', ') || 'all HTTP listeners')],
    ['Files', route.files],
    ['Internal redirects', route.follow_redirect ? 'follows its own redirect' : route.accel_redirect && 'follows X-Accel-Redirect'],
    ['Response', route.status && String(route.status)],
  ];
  return h('dl', { class: 'steps' }, rows.filter(([, value]) => value).map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))));
}

function services(route, canary, totals) {
  const traffic = byName(totals?.services ?? []);
  const share = (name) => {
    if (canary) return name === canary.service ? canary.percent : 100 - canary.percent;
    return route.split?.find(({ service }) => service === name)?.percent ?? 100;
  };
  return table('Services of the route', [
    { name: 'Service', cell: (name) => link('services', { service: name }, name) },
    ...route.models ? [] : [{ name: 'Share', number: true, cell: (name) => percent(share(name) / 100) }],
    ...columns((name) => traffic.get(name)),
  ], canary ? [canary.stable_service, canary.service] : route.services, { key: (name) => name, empty: route.follow_redirect ? 'Another route responds.' : 'The gateway responds itself.' });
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

function policies({ steps = [] }) {
  return table('Policies in execution order', [
    { name: 'Step', cell: (step) => `${steps.indexOf(step) + 1}. ${step.kind}` },
    { name: 'Policy', cell: ({ policy, members }) => [policy, members && h('small', {}, members.join(' or '))] },
    { name: 'Calls', cell: ({ service, fail_open: failsOpen }) => service && [link('services', { service }, service), failsOpen && h('small', {}, 'requests pass if it fails')] },
    { name: 'Attached to', cell: ({ from }) => from },
  ], steps, { key: (step) => steps.indexOf(step), empty: 'The route has no policies.' });
}

export function routePage(route, { stats, history, versions, canaries, rollouts }, context) {
  const back = link('routes', {}, 'All routes');
  if (!route) return h('p', { class: 'empty' }, `The configuration has no route ${context.parameters.name}. `, back);
  const totals = byName(stats.routes).get(route.name);
  const canary = canaries.find((own) => own.route === route.name);
  return [
    h('p', { class: 'links' }, back, link('failures', { route: route.name }, 'Failed requests of this route')),
    without(stats.missing),
    regressionBanners(rollouts.regressions.filter((own) => own.route === route.name), context),
    h('h2', {}, `Route ${route.name}`),
    facts(route),
    h('h2', {}, 'Traffic', totals && h('small', {}, `${rate(totals.rate)} requests/s, ${rate(totals.client_error_rate)} 4xx/s, ${rate(totals.error_rate)} 5xx/s`)),
    chart(byName(history.routes).get(route.name)?.rate ?? [], history, versions, { label: 'Requests/s', format: (value) => `${rate(value)}/s` }),
    canary && canaryProgress(canary, context),
    route.models && models(route),
    h('h2', {}, 'Services'),
    services(route, canary, totals),
    h('h2', {}, 'Policies', h('small', {}, 'in execution order')),
    policies(route),
  ];
}
