// The page of one registered instance: its registration, its metadata, and its health and traffic as an endpoint.

import { all, get, orNull, withQuery } from './api.js';
import { h } from './dom.js';
import { breakable, facts, link, notice, state, without } from './parts.js';
import { health, lastError, toggle } from './services.js';
import { table } from './table.js';
import { span, time } from './text.js';
import { byName, columns, stats } from './traffic.js';

async function load({ parameters: { id } }) {
  const instance = id && await orNull(get(`/v1/services/${encodeURIComponent(id)}?stale`));
  if (!instance) return {};
  return all({ instance, stats: stats(), backends: orNull(get(withQuery('/v1/backends', { service: instance.name, search: instance.address }))) });
}

function registration({ name, address, zone, weight, tags, ttl, expires_in_ms: expiresIn, held_back: held }) {
  return facts([
    ['Service', link('services', { service: name }, name)],
    ['Address', address],
    ['State', held && state(`gets no requests: ${held.reason.replaceAll('_', ' ')}${held.until ? `, until ${time(held.until)}` : ''}`, 'warn')],
    ['Zone', zone],
    ['Weight', String(weight)],
    ['Tags', tags.length > 0 && h('ul', { class: 'tags' }, tags.map((tag) => h('li', {}, tag)))],
    ['Expires', expiresIn == null ? 'never' : `in ${span(expiresIn)}, unless it sends a heartbeat (TTL ${ttl})`],
  ]);
}

function endpoint({ instance, stats, backends }) {
  const endpoints = byName(backends?.services ?? []).get(instance.name)?.endpoints ?? [];
  const totals = byName(stats.services).get(instance.name)?.endpoints.find(({ address }) => address === instance.address);
  return table('Endpoint', [
    { name: 'Endpoint', cell: ({ address }) => address },
    { name: 'Health', cell: health },
    { name: 'Last error', cell: lastError },
    ...columns(() => totals),
  ], endpoints.filter(({ address }) => address === instance.address), { key: ({ address }) => address, empty: 'The instance is not an endpoint of any service.' });
}

function view(data, context) {
  const { instance } = data;
  const back = link('services', {}, 'All services');
  if (!instance) return h('p', { class: 'empty' }, `No instance ${context.loadedParameters.id ?? ''} is registered. It may have expired. `, back);
  return [
    h('p', { class: 'links' }, back),
    instance.warning && notice('warn', instance.warning),
    h('h2', {}, instance.id),
    registration(instance),
    context.mayWrite() && h('p', { class: 'actions' }, toggle(instance, context)),
    h('h2', {}, 'Metadata'),
    table('Metadata', [
      { name: 'Key', cell: ([key]) => key },
      { name: 'Value', cell: ([, value]) => h('code', {}, breakable(value)) },
    ], Object.entries(instance.metadata ?? {}), { key: ([key]) => key, empty: 'The instance has no metadata.' }),
    h('h2', {}, 'Health and traffic'),
    without(data.backends?.missing ?? []),
    endpoint(data),
  ];
}

export default { title: 'Instance', parent: 'services', load, view };
