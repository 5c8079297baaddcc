// The page that draws the cluster: its zones, its leader, and how far each other node lags behind.

import { all, get } from './api.js';
import { h } from './dom.js';
import { breakable, state } from './parts.js';
import { criticalZones, isAvailable, quorum, tolerance } from './quorum.js';
import { table } from './table.js';
import { NONE, count, plural, rate } from './text.js';
import { byName, stats } from './traffic.js';

/** The lag, in log entries, beyond which a node is reported. */
export const LAG_MAX = 1000;

/** The maximum number of nodes that are drawn side by side. */
const ROW_NODES_MAX = 6;

/** The last known zone by node id, because the API omits the zone of a node that does not respond. */
const knownZones = new Map();

async function load() {
  const data = await all({ cluster: get('/v1/cluster'), stats: stats() });
  data.cluster.nodes.sort((one, other) => one.name.localeCompare(other.name));
  for (const node of data.cluster.nodes.filter(isAvailable)) knownZones.set(node.id, node.zone);
  return data;
}

function summary(cluster) {
  const { voters, available, majority, spare } = quorum(cluster);
  const { level, text } = tolerance(cluster);
  const zones = criticalZones(cluster);
  const hasZones = voters.length > 1 && spare >= 0 && available.every(({ zone }) => zone);
  return h('div', { class: `notice ${level}`, id: 'tolerance' },
    h('strong', {}, `${text}.`),
    h('p', {},
      `${count(available.length)} of ${plural(voters.length, 'voter')} available; a change needs ${count(majority)}. `,
      hasZones && (zones.length ? `It cannot lose zone ${zones.join(' or ')}. ` : 'It can lose any one zone. '),
      voters.length === 1 ? 'A cluster with three voters can lose one.' : 'Without a majority, the remaining nodes keep serving requests, but accept no changes.'));
}

function drawNode(node, cluster, totals) {
  const isLeader = node.id === cluster.leader && node.state === 'leader';
  const level = !isAvailable(node) ? 'bad' : (node.draining || node.lag > LAG_MAX || node.state === 'candidate') && 'warn';
  const lag = node.lag == null ? 'no contact' : `lag\u00a0${count(node.lag)}`;
  return h('li', { class: ['member', isLeader && 'leader', level].filter(Boolean).join(' '), 'data-key': node.id },
    h('div', { class: 'stem' }, h('small', {}, isLeader ? `term\u00a0${count(cluster.term)}` : lag)),
    h('div', { class: `box ${level || ''}` },
      h('strong', {}, breakable(node.name)),
      state([node.state, node.role === 'learner' && 'no vote', node.draining && 'draining'].filter(Boolean).join(', '), level || 'good'),
      node.config_version != null && h('small', {}, `configuration ${count(node.config_version)}`),
      totals && h('small', {}, `${rate(totals.rate)} requests/s`)));
}

function topology(cluster, traffic) {
  const zoneOf = (node) => node.zone ?? knownZones.get(node.id) ?? '';
  const zones = [...new Set(cluster.nodes.map(zoneOf))].sort((one, other) => !one - !other || one.localeCompare(other));
  const drawZone = (zone) => {
    const nodes = cluster.nodes.filter((node) => zoneOf(node) === zone);
    const name = zone ? `Zone ${zone}` : zones.length > 1 && (nodes.some(isAvailable) ? 'No zone' : 'Zone unknown');
    return h('div', { class: name ? 'zone named' : 'zone', 'data-key': zone },
      h('ul', { 'aria-label': name || 'Nodes' }, nodes.map((node) => drawNode(node, cluster, traffic.get(node.name)))),
      name && h('small', { 'aria-hidden': 'true' }, name));
  };
  return h('figure', { 'aria-label': 'Diagram of the cluster' },
    h('div', { class: cluster.nodes.length <= ROW_NODES_MAX ? 'topology row' : 'topology' }, zones.map(drawZone)),
    h('figcaption', {}, 'The leader replicates each change to the other nodes. Lag is the number of log entries that a node has yet to apply.'));
}

function problems({ config_error: error, difference }) {
  return error || difference ? h('span', { class: 'views' }, error && state(error, 'bad'), difference && state(difference, 'warn')) : NONE;
}

function view({ cluster, stats }) {
  return [
    summary(cluster),
    topology(cluster, byName(stats.nodes)),
    h('h2', {}, 'Members'),
    table('Members', [
      { name: 'Node', cell: ({ name }) => name },
      { name: 'Role', cell: ({ role }) => role },
      { name: 'Admin address', cell: ({ admin }) => admin || NONE },
      { name: 'Peer address', cell: ({ peer }) => peer },
      { name: 'Build', cell: ({ build }) => build ?? NONE },
      ...cluster.nodes.some((node) => node.config_error || node.difference) ? [{ name: 'Problems', cell: problems }] : [],
    ], cluster.nodes, { key: ({ id }) => id, empty: 'There are no nodes.' }),
  ];
}

export default { title: 'Cluster', load, view };
