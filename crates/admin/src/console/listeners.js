// The listeners of the document, with the routes or services behind them.

import { openAddresses } from './addresses.js';
import { all, getEvery } from './api.js';
import { link, without } from './parts.js';
import { table } from './table.js';
import { NONE, plural } from './text.js';
import { stats } from './traffic.js';

const load = () => all({ document: getEvery(5, '/v1/routes'), stats: stats() });

function protocol({ protocol, tls }) {
  return { http: tls ? 'HTTPS' : 'HTTP', tcp: tls ? 'TCP with TLS' : 'TCP', tls_passthrough: 'TLS passthrough', udp: 'UDP' }[protocol];
}

function destination({ name, protocol, services }, routes) {
  if (protocol !== 'http') return services.map((service, index) => [index > 0 && ', ', link('services', { service }, service)]);
  return link('routes', {}, plural(routes.filter(({ listeners }) => !listeners.length || listeners.includes(name)).length, 'route'));
}

function view({ document: { listeners = [], routes }, stats }, context) {
  return [without(stats.missing), table('Listeners', [
    { name: 'Listener', cell: ({ name }) => name },
    { name: 'Listens on', cell: (listener) => openAddresses(listener, stats.nodes) },
    { name: 'Protocol', cell: protocol },
    { name: 'Serves', cell: (listener) => destination(listener, routes) },
    { name: 'Policies', cell: ({ policies }) => (policies.length > 0 ? policies.map((name, index) => [index > 0 && ', ', link('policies', { name }, name)]) : NONE) },
  ], listeners, { key: ({ name }) => name, empty: 'The configuration has no listener.', context })];
}

export default { title: 'Listeners', load, view };
