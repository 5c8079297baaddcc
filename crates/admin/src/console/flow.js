// Draws the path of a route's requests: listeners, policies, services and endpoints, with their traffic and their recent failures.

import { openAddresses } from './addresses.js';
import { all, get, orNull, withQuery } from './api.js';
import { failureLevel, failureMarks, isTargetFailure, recentFailures, suspectSteps } from './attribution.js';
import { budgetName, policyDefinitions, writtenDocument, writtenName } from './definitions.js';
import { h } from './dom.js';
import { breakable, link, state } from './parts.js';
import { health, seen, trouble } from './services.js';
import { count, latency, percent, plural, rate } from './text.js';
import { byName } from './traffic.js';

/** The maximum number of services in the diagram, and of endpoints for each. The API lists failing endpoints first. */
const SERVICES_MAX = 8;
const ENDPOINTS_MAX = 5;

/** Returns the share of the requests, in percent, for each service of a route. */
export function serviceShares(route, canary) {
  if (canary) return new Map([[canary.stable_service, 100 - canary.percent], [canary.service, canary.percent]]);
  return new Map(route.services.map((name) => [name, route.split?.find(({ service }) => service === name)?.percent ?? 100]));
}

/** Loads what the diagram needs in addition to the statistics. `routes` is the response of `/v1/routes`. */
export function loadFlow(route, canary, routes) {
  const endpointsOf = async (service) => (await orNull(get(withQuery('/v1/backends', { service, limit: ENDPOINTS_MAX }))))?.services ?? [];
  const hasRateLimit = route.steps?.some(({ kind }) => kind === 'rate_limit');
  return all({
    name: route.name,
    failures: get(withQuery('/v1/failures', { route: writtenName(route.name), limit: 300 })),
    backends: Promise.all([...serviceShares(route, canary).keys()].slice(0, SERVICES_MAX).map(endpointsOf)).then((lists) => byName(lists.flat())),
    definitions: hasRateLimit ? writtenDocument(routes).then(policyDefinitions) : new Map(),
  });
}

/** Renders one element of the diagram. Its level is the worse of `level` and that of its failures. */
function box(title, details, { failures = [], level = '' } = {}) {
  const shownLevel = level === 'bad' ? level : failureLevel(failures) || level;
  return h('div', { class: `box ${shownLevel}` }, h('strong', {}, title), details, failureMarks(failures));
}

const detail = (...content) => h('small', {}, content);

function traffic(totals) {
  return h('div', { class: 'figures' },
    h('span', {}, `${rate(totals ? totals.rate : 0)}/s`),
    totals?.rate > 0 && totals.latency_ms?.p95 != null && h('span', {}, `p95 ${latency(totals.latency_ms.p95)}`),
    totals?.error_rate > 0 && state(`${rate(totals.error_rate)} 5xx/s`, 'bad'));
}

function listenerBoxes(route, listeners, nodes) {
  const used = listeners.filter(({ name, protocol }) => protocol === 'http' && (route.listeners.length === 0 || route.listeners.includes(name)));
  if (route.internal) return h('li', {}, box('Internal redirect', detail('Clients cannot reach this route directly.')));
  if (used.length === 0) return h('li', {}, box('No HTTP listener', detail('Clients cannot reach this route.'), { level: 'bad' }));
  return used.map((listener) => h('li', { 'data-key': listener.name },
    box(link('listeners', {}, listener.name), [detail(listener.tls ? 'HTTPS' : 'HTTP'), h('div', { class: 'addresses' }, openAddresses(listener, nodes))])));
}

function policyBox(step, failures, budget) {
  const { kind, policy, from, members, service, fail_open: failsOpen } = step;
  return box(kind, [
    detail(link('policies', { name: policy }, policy), from === 'listener' && ', from the listener'),
    members && detail(members.map((name, index) => [index > 0 && ' or ', link('policies', { name }, name)])),
    service && detail('calls ', link('services', { service }, service), failsOpen && '; requests pass if it fails'),
    budget && h('div', { class: 'figures' },
      h('span', {}, `admits ${rate(budget.admitted_rate)}/s`),
      budget.refused_rate > 0 && state(`refuses ${rate(budget.refused_rate)}/s`, 'warn'),
      budget.tolerated_rate > 0 && h('span', {}, `would refuse ${rate(budget.tolerated_rate)}/s`)),
  ], { failures });
}

function endpointBoxes(backend, totals, failures) {
  const rates = new Map(totals?.endpoints.map((own) => [own.address, own]));
  const unlisted = backend.total - backend.endpoints.length;
  const drawEndpoint = (endpoint) => {
    const levels = Object.values(endpoint.nodes).map((node) => seen(node)[1]);
    return h('li', { 'data-key': endpoint.address }, box(breakable(endpoint.address), [h('div', { class: 'health' }, health(endpoint)), traffic(rates.get(endpoint.address))], {
      level: ['bad', 'warn'].find((level) => levels.includes(level)),
      failures: failures.filter((failure) => failure.endpoint === endpoint.address),
    }));
  };
  return [
    backend.endpoints.map(drawEndpoint),
    backend.total === 0 && h('li', {}, box('No endpoint', detail('Requests get 503.'), { level: 'bad' })),
    unlisted > 0 && h('li', {}, h('div', { class: 'box plain' }, link('services', { service: backend.name }, plural(unlisted, 'more endpoint')))),
  ];
}

function serviceBranch({ name, share, backend, routeTotals, serviceTotals, failures }) {
  const isDrawn = (address) => backend?.endpoints.some((endpoint) => endpoint.address === address);
  return h('li', { 'data-key': name },
    box(link('services', { service: name }, name), [
      share != null && detail(`${percent(share / 100)} of the requests`),
      backend?.total > 0 && detail(`${count(backend.total - backend.failing)} of ${plural(backend.total, 'endpoint')} up`),
      traffic(routeTotals),
    ], { level: backend && trouble(backend) === 2 ? 'bad' : '', failures: failures.filter(({ endpoint }) => !isDrawn(endpoint)) }),
    backend && h('ul', { class: 'branches', 'aria-label': `Endpoints of ${name}` }, endpointBoxes(backend, serviceTotals, failures)));
}

/** Describes the target of a route that has no service. */
function ownResponse({ files, status, follow_redirect: followsRedirect }) {
  if (followsRedirect) return ['Internal redirect', 'Another route responds.'];
  return files ? ['Files', files] : [`Status ${status}`, 'The gateway responds itself.'];
}

/** Renders the diagram. `flow` is the result of `loadFlow`. */
export function flowDiagram(route, canary, { flow, stats, document: { listeners = [] } }) {
  const [budgets, services] = [byName(stats.budgets), byName(stats.services)];
  const totals = byName(stats.routes).get(writtenName(route.name));
  const shares = serviceShares(route, canary);
  const failures = recentFailures(flow.failures).map((failure) => {
    const steps = suspectSteps(failure, route, flow.definitions, budgets);
    return { ...failure, steps, isUncertain: steps.length > 1 };
  });
  const drawnServices = [...shares.keys()].slice(0, SERVICES_MAX);
  const isAtTarget = (failure) => failure.steps.length === 0 && isTargetFailure(failure) && (shares.size === 0 || drawnServices.includes(failure.service));
  const targetFailures = failures.filter(isAtTarget);
  const otherFailures = failures.filter((failure) => failure.steps.length === 0 && !isAtTarget(failure));

  const drawStep = (step) => h('li', {}, policyBox(step, failures.filter(({ steps }) => steps.includes(step)),
    step.kind === 'rate_limit' && budgets.get(budgetName(step.policy, flow.definitions))));
  const drawService = (name) => serviceBranch({
    name,
    share: shares.size > 1 && !route.models ? shares.get(name) : null,
    backend: flow.backends.get(name),
    routeTotals: totals?.services.find((own) => own.name === name),
    serviceTotals: services.get(name),
    failures: targetFailures.filter(({ service }) => service === name),
  });
  const [responseTitle, responseDetail] = ownResponse(route);

  return h('figure', { 'aria-label': 'Diagram of the route' },
    h('div', { class: 'flow' },
      h('div', { class: 'stage' }, h('h3', {}, 'Listeners'), h('ul', { class: 'sources', 'aria-label': 'Listeners' }, listenerBoxes(route, listeners, stats.nodes))),
      h('div', { class: 'stage' }, h('h3', {}, 'Route and policies'),
        h('ol', { class: 'chain', 'aria-label': 'Policies in execution order' },
          h('li', {}, box(breakable(route.place), [!route.steps?.length && detail('no policies'), traffic(totals)], { failures: otherFailures })),
          route.steps?.map(drawStep))),
      h('div', { class: 'stage targets' }, shares.size > 0 ? h('h3', {}, h('span', {}, 'Services'), ' ', h('span', {}, 'Endpoints')) : h('h3', {}, 'Response'),
        h('ul', { class: 'branches', 'aria-label': 'Targets' },
          drawnServices.map(drawService),
          shares.size > SERVICES_MAX && h('li', {}, h('div', { class: 'box plain' }, plural(shares.size - SERVICES_MAX, 'more service'))),
          shares.size === 0 && h('li', {}, box(responseTitle, detail(breakable(responseDetail)), { failures: targetFailures }))))),
    h('figcaption', {}, 'A step is marked if it refused or failed a request of this route in the last minute.',
      shares.size > 0 && ' The rate of a service includes refused requests. The rates of endpoints and rate limits include other routes.'));
}
