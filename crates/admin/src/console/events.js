// What has happened in the cluster: instances that came and went, endpoints and nodes that failed or recovered, new configurations, and decisions about rollouts.

import { get } from './api.js';
import { h } from './dom.js';
import { link, state } from './parts.js';
import { decisionDetails, verdictState } from './rollouts.js';
import { table } from './table.js';
import { time } from './text.js';

const LEVELS = { registered: 'good', deregistered: 'warn', expired: 'bad', down: 'bad', up: 'good', unreachable: 'bad', stopped: 'bad', reachable: 'good' };

const load = async () => ({ events: await get('/v1/events') });

function what({ version, instance, decision, endpoint, node }) {
  if (node) return `Node ${node}`;
  if (endpoint) return [`${endpoint.address} of `, link('services', { service: endpoint.service }, endpoint.service), endpoint.reason && `: ${endpoint.reason}`];
  if (decision) return decisionDetails(decision);
  if (!instance) return [link('history', { to: version }, `Version ${version}`), ' of the configuration is current'];
  return [`${instance.id} of `, link('services', { filter: instance.name }, instance.name), ` at ${instance.address}`];
}

function view({ events }, context) {
  return [
    h('p', { class: 'lead' }, `Recent events received by node ${context.caller().node} since it started.`),
    table('Events, newest first', [
      { name: 'Time', cell: (event) => h('time', { datetime: event.at }, time(event.at)) },
      { name: 'Event', cell: (event) => (event.decision ? verdictState(event.decision) : state(event.event, LEVELS[event.event])) },
      { name: 'Details', cell: what },
    ], events, { key: (event) => `${event.index} ${event.event} ${event.at} ${event.node} ${event.endpoint?.service} ${event.endpoint?.address}`, empty: 'No events yet.', context }),
  ];
}

export default { title: 'Events', load, view };
