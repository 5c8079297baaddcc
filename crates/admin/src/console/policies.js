// The policies with the routes that use them and the requests that they refuse, and the definition of one policy.

import { all, get, getEvery } from './api.js';
import { failureMarks, recentFailures, suspectSteps } from './attribution.js';
import { budgetName, forgetDocument, policyDefinitions, writtenDocument, writtenName } from './definitions.js';
import { h } from './dom.js';
import { highlight } from './highlight.js';
import { facts, filterField, link, matching, without } from './parts.js';
import { table } from './table.js';
import { NONE, plural, rate } from './text.js';
import { byName, columns, stats } from './traffic.js';
import { blockLines } from './yaml_writer.js';

/** The keys of a policy that do not act on requests. */
const OWNERSHIP_KEYS = ['part', 'shared'];

/** The maximum number of routes that a row names. */
const NAMED_ROUTES_MAX = 3;

/** The number of failed requests, of all routes together, in which refusals are searched. */
const FAILURES_MAX = 300;

async function load() {
  const routes = getEvery(5, '/v1/routes');
  const data = await all({ routes, written: routes.then(writtenDocument), stats: stats(), failures: get(`/v1/failures?limit=${FAILURES_MAX}`) });
  return { ...data, policies: collectPolicies(data) };
}

/** Returns the policies by name. Those of containers occur only in the steps of their routes. */
function collectPolicies({ routes: { routes, listeners = [] }, written, stats, failures }) {
  const definitions = policyDefinitions(written);
  const [routesByName, budgets] = [byName(routes), byName(stats.budgets)];
  const policies = new Map();
  const policy = (name) => {
    if (!policies.has(name)) {
      const definition = definitions.get(name);
      const kinds = new Set(Object.keys(definition ?? {}).filter((key) => !OWNERSHIP_KEYS.includes(key)));
      policies.set(name, { name, definition, kinds, budget: budgetName(name, definitions), listeners: [], routes: new Set(), failures: [] });
    }
    return policies.get(name);
  };
  for (const name of definitions.keys()) policy(name);
  for (const listener of listeners) for (const name of listener.policies) policy(name).listeners.push(listener.name);
  for (const route of routes) {
    for (const step of route.steps ?? []) {
      policy(step.policy).kinds.add(step.kind);
      for (const name of [step.policy, ...step.members ?? []]) policy(name).routes.add(writtenName(route.name));
    }
  }
  for (const failure of recentFailures(failures).filter(({ route }) => routesByName.has(route))) {
    const names = new Set(suspectSteps(failure, routesByName.get(failure.route), definitions, budgets).map((step) => step.policy));
    for (const name of names) policy(name).failures.push({ ...failure, isUncertain: names.size > 1 });
  }
  return policies;
}

function failuresTruncated(failures) {
  return recentFailures(failures).length >= FAILURES_MAX && h('p', { class: 'hint' }, `Only the latest ${FAILURES_MAX} failed requests are searched for refusals, so some may be missing.`);
}

const routeLink = (name) => link('routes', { name }, name);

function usage({ name, listeners, routes }) {
  if (listeners.length === 0 && routes.size === 0) return 'not used';
  return [
    routes.size > NAMED_ROUTES_MAX ? link('policies', { name }, plural(routes.size, 'route')) : [...routes].map((route, index) => [index > 0 && ', ', routeLink(route)]),
    listeners.length > 0 && h('small', {}, `on listener ${listeners.join(', ')}`),
  ];
}

function list({ policies, failures }, context) {
  const rows = matching(context.parameters.filter, [...policies.values()], ({ name, kinds, routes }) => [name, ...kinds, ...routes]);
  return [
    filterField(context, 'Policy, kind or route'),
    without(failures.missing),
    table('Policies', [
      { name: 'Policy', by: ({ name }) => name, cell: ({ name }) => link('policies', { name }, name) },
      { name: 'Kind', by: ({ kinds }) => [...kinds][0], cell: ({ kinds }) => [...kinds].join(', ') },
      { name: 'Routes', by: ({ routes }) => -routes.size, cell: usage },
      { name: 'Refused in the last minute', by: (policy) => -policy.failures.length, cell: (policy) => (policy.failures.length > 0 ? failureMarks(policy.failures) : NONE) },
    ], rows, { key: ({ name }) => name, empty: policies.size > 0 ? 'No policy matches this filter.' : 'The configuration has no policy.', context }),
    failuresTruncated(failures),
  ];
}

function details(policy, { stats, failures: allFailures }, context) {
  const { name, definition, kinds, listeners, routes, failures } = policy;
  const [traffic, budget] = [byName(stats.routes), byName(stats.budgets).get(policy.budget)];
  return [
    without(stats.missing),
    h('h2', {}, `Policy ${name}`),
    facts([
      ['Kind', [...kinds].join(', ')],
      ['Declared in', name !== writtenName(name) && ['route ', routeLink(writtenName(name))]],
      ['Listeners', listeners.length > 0 && link('listeners', {}, listeners.join(', '))],
      ['Budget', policy.budget && [link('budgets', {}, policy.budget), budget && ` admits ${rate(budget.admitted_rate)}/s and refuses ${rate(budget.refused_rate)}/s`]],
      ['Last minute', failures.length > 0 ? failureMarks(failures) : 'no refused request'],
    ]),
    failuresTruncated(allFailures),
    h('h2', {}, 'Definition'),
    definition
      ? h('pre', { class: 'definition', role: 'region', tabindex: '0', 'aria-label': 'Definition' }, highlight(blockLines(definition)).map((line) => [line, '\n']))
      : h('p', { class: 'empty' }, 'This policy is not in the document. The labels of a container can declare policies.'),
    h('h2', {}, 'Routes'),
    table('Routes of the policy', [
      { name: 'Route', by: (route) => route, cell: routeLink },
      ...columns((route) => traffic.get(route)),
    ], [...routes], { key: (route) => route, empty: 'No route uses this policy.', context }),
  ];
}

function view(data, context) {
  const { name } = context.parameters;
  if (!name) return list(data, context);
  const back = link('policies', {}, 'All policies');
  if (!data.policies.has(name)) return h('p', { class: 'empty' }, `The configuration has no policy ${name}. `, back);
  return [h('p', { class: 'links' }, back), details(data.policies.get(name), data, context)];
}

export default { title: 'Policies', load, view, reset: forgetDocument };
