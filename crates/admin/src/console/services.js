// Services, their endpoints as every node sees them, and the registered instances: what fails and what expires next come first.

import { actionButton } from './actions.js';
import { all, get, getList, orNull, withQuery } from './api.js';
import { h } from './dom.js';
import { PAGE_ROWS, pageLinks } from './forms.js';
import { filterField, link, notice, state, without } from './parts.js';
import { table } from './table.js';
import { NONE, ago, count, plural, rate, span, time } from './text.js';
import { byName, columns, errors, omitted, stats } from './traffic.js';

/** Endpoints that are asked for, of all services and of one; services that are shown with their endpoints. */
const ENDPOINTS_MAX = 100;
const OWN_ENDPOINTS_MAX = 500;
const OPENED_MAX = 10;

/**
 * `service` is the name of one, `filter` a part of a name or an address. With `paged`, instances are listed by id, from the one behind `after`.
 * The nodes filter: there may be too many to send.
 */
function load({ parameters: { service, filter, paged, after } }) {
  const search = filter?.trim();
  return all({
    stats: stats(),
    backends: orNull(get(withQuery('/v1/backends', { service, search, limit: service ? OWN_ENDPOINTS_MAX : ENDPOINTS_MAX }))),
    instances: getList(withQuery('/v1/services', { name: service, search, limit: PAGE_ROWS, ...(paged ? { after } : { sort: 'expiry' }), stale: 'true' })),
  });
}

/** How bad a service is off: 2 if its requests cannot be served, 1 if some endpoints fail, else 0. */
export function trouble({ routed, available, total, failing }) {
  return !available && (routed || total > 0) ? 2 : Number(failing > 0);
}

/** How one node sees an endpoint, in a word and how bad that is. */
export function seen({ health, breaker, ejected }) {
  if (health === 'unhealthy') return ['unhealthy', 'bad'];
  if (ejected) return ['ejected', 'bad'];
  if (breaker === 'open') return ['breaker open', 'bad'];
  if (breaker === 'half_open') return ['breaker half open', 'warn'];
  return health === 'healthy' ? ['healthy', 'good'] : ['not checked', ''];
}

/** One word if all nodes see the same, else what each sees. */
export function health({ nodes = {} }) {
  const views = Object.entries(nodes).map(([name, node]) => [name, ...seen(node)]);
  if (!views.length) return NONE;
  const [, word, level] = views[0];
  if (views.every((view) => view[1] === word)) {
    // Nodes notice it one after the other.
    const since = word === 'unhealthy' && Object.values(nodes).map((node) => node.since).filter(Boolean).sort()[0];
    return [state(word, level), since && h('small', {}, `since ${time(since)}`)];
  }
  return h('span', { class: 'views' }, views.map(([name, word, level]) => state(`${name}: ${word}`, level)));
}

export function lastError({ nodes = {} }) {
  const failed = Object.entries(nodes).filter(([, node]) => node.last_error);
  if (!failed.length) return NONE;
  const [name, last] = failed.reduce((last, one) => (Date.parse(one[1].last_error_at) > Date.parse(last[1].last_error_at) ? one : last));
  const where = failed.length < Object.keys(nodes).length ? `, seen by ${failed.map(([name]) => name).join(', ')}` : '';
  return [last.last_error, h('small', { title: `${time(last.last_error_at)}, ${name}` }, ago(last.last_error_at), where)];
}

function opened({ name, endpoints, total, failing, routed, waiting, totals }, { parameters }) {
  const traffic = new Map(totals?.endpoints.map((own) => [own.address, own]));
  const unlisted = total - endpoints.length;
  const unlistedFailing = failing - endpoints.filter(({ nodes }) => Object.values(nodes).some((node) => ['bad', 'warn'].includes(seen(node)[1]))).length;
  const empty = routed ? 'This service has no endpoint, so requests get 503. Register an instance, or add an endpoint to the configuration.' : 'This service has no endpoint, and no route uses it.';
  return h('section', { 'data-key': name },
    h('h2', {}, name, totals && h('small', {}, rate(totals.rate), ' requests/s', totals.error_rate > 0 && [', ', errors(totals), ' errors/s'])),
    !total && (routed ? notice('bad', empty) : h('p', { class: 'empty' }, empty)),
    waiting > 0 && notice('warn', `${plural(waiting, 'request')} ${waiting === 1 ? 'is' : 'are'} waiting for an endpoint.`),
    endpoints.length > 0 && table(`Endpoints of ${name}`, [
      { name: 'Endpoint', cell: ({ address, source }) => [address, source !== 'static' && h('small', {}, source)] },
      { name: 'Health', cell: health },
      { name: 'Last error', cell: lastError },
      ...columns(({ address }) => traffic.get(address)),
    ], endpoints, { key: ({ address }) => address }),
    unlisted > 0 && h('p', { class: 'empty' },
      `${count(unlisted)} of its ${plural(total, 'endpoint')} ${unlisted === 1 ? 'is' : 'are'} not shown, ${unlistedFailing > 0 ? count(unlistedFailing) : 'none'} of them failing. `,
      parameters.service ? 'Search for an address to find one.' : link('services', { service: name }, 'Show this service')));
}

function up(service) {
  const { total, failing } = service;
  return state(total ? `${count(total - failing)} of ${count(total)}` : 'none', [total ? 'good' : '', 'warn', 'bad'][trouble(service)]);
}

function list(services, context) {
  return [
    h('h2', { id: 'all' }, context.parameters.filter ? 'Matching services' : 'All services', h('small', {}, count(services.length))),
    table('Services', [
      { name: 'Service', by: ({ name }) => name, cell: ({ name }) => link('services', { service: name }, name) },
      { name: 'Endpoints up', by: ({ total, failing }) => (total ? 1 - failing / total : 0), cell: up },
      ...columns(),
    ], services, { key: ({ name }) => name, context }),
  ];
}

/** In a line above the services, which may be many. */
function expiresNext([next]) {
  return next?.expires_in_ms != null && h('p', { class: 'hint', id: 'next' }, 'Expires next: ', link('services', { filter: next.name }, next.id), ` in ${span(next.expires_in_ms)}`);
}

/** The way to the instances that are not shown. */
function pages({ rows, total }, context) {
  const parameters = context.loadedParameters;
  if (parameters.paged) return pageLinks({ rows, total }, 'id', context);
  const listAll = link('services', { ...parameters, paged: 'yes', after: null }, 'list all');
  return total > rows.length && h('p', { class: 'empty' }, `${count(total - rows.length)} more, which expire later, are not shown: search for one, or `, listAll, '.');
}

export function toggle({ id, held_back: held }, context) {
  const [label, method] = held?.reason === 'disabled' ? ['Enable', 'DELETE'] : ['Disable', 'PUT'];
  return actionButton(label, method, `/v1/services/${encodeURIComponent(id)}/disabled`, context);
}

function registered({ rows, total }, context) {
  const { filter, service, after } = context.parameters;
  return [
    h('h2', { id: 'instances' }, 'Registered instances', h('small', {}, total > 0 && count(total))),
    table('Registered instances', [
      { name: 'Instance', cell: ({ id }) => link('instance', { id }, id) },
      { name: 'Service', cell: (instance) => instance.name },
      { name: 'Address', cell: ({ address, held_back: held }) => [address, held && h('small', {}, `gets no requests: ${held.reason.replaceAll('_', ' ')}`)] },
      { name: 'Expires in', number: true, cell: (instance) => (instance.expires_in_ms == null ? 'never' : span(instance.expires_in_ms)) },
      { name: 'Tags', wide: true, cell: (instance) => instance.tags.join(', ') || NONE },
      ...(context.mayWrite() ? [{ name: 'Actions', cell: (instance) => toggle(instance, context) }] : []),
    ], rows, { key: (instance) => instance.id, empty: after ? 'No more instances.' : filter || service ? 'No matching instances.' : 'No instance is registered.' }),
    pages({ rows, total }, context),
  ];
}

function view({ stats, backends, instances }, context) {
  const { filter, service } = context.parameters;
  const traffic = byName(stats.services);
  const services = (backends?.services ?? []).map((own) => ({ ...own, totals: traffic.get(own.name) }));
  // Those with failing endpoints come first as they are, and theirs are the endpoints that were sent.
  const troubled = services.filter(trouble);
  const others = services.length <= (filter ? OPENED_MAX : 1) ? services.filter((own) => !trouble(own)) : [];
  const unopened = troubled.length - OPENED_MAX;
  return [
    filterField(context, 'Service, instance or address'),
    service && h('p', { class: 'hint' }, `Showing only service ${service}. `, link('services', {}, 'Show all')),
    !context.parameters.paged && expiresNext(instances.rows),
    without(backends?.missing ?? []),
    !services.length && h('p', { class: 'empty' }, filter || service ? 'No matching services.' : 'The configuration has no service.'),
    services.length > 1 && [list(services.toSorted((one, other) => trouble(other) - trouble(one)), context), omitted(stats)],
    troubled.slice(0, OPENED_MAX).map((own) => opened(own, context)),
    unopened > 0 && notice('warn', `${plural(unopened, 'more service needs', 'more services need')} attention: see the list above.`),
    others.map((own) => opened(own, context)),
    registered(instances, context),
  ];
}

export default { title: 'Services', load, view };
