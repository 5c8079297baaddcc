// Are we fine? If not, what is wrong, and where to look.

import { all, get, getEvery } from './api.js';
import { chart, versions } from './chart.js';
import { LAG_MAX } from './cluster.js';
import { h } from './dom.js';
import { target } from './failures.js';
import { address, breakable, link, state } from './parts.js';
import { tolerance } from './quorum.js';
import { reloadNotices } from './reloads.js';
import { canaries, canaryState, regressionBanners, rollouts, trialBanners } from './rollouts.js';
import { trouble } from './services.js';
import { table } from './table.js';
import { NONE, ago, count, daysUntil, latency, percent, plural, rate } from './text.js';
import { columns, history, stats, total } from './traffic.js';

/** When a certificate's end is near: gogate itself warns from then on, too. */
const DAYS_MIN = 14;

/** The share of responses with 5xx that is worth a line, and how many a second there have to be. */
const ERRORS_MAX = 0.01;
const ERRORS_MIN = 0.2;

/** Concerns, and reasons for failures, that are shown. */
const ROWS_MAX = 8;

function load() {
  return all({
    cluster: get('/v1/cluster'),
    stats: stats(),
    history: history(),
    versions: versions(),
    rollouts: rollouts(),
    canaries: canaries(),
    // The counts of each service suffice here, and they cover all its endpoints.
    backends: getEvery(3, '/v1/backends?limit=0'),
    failures: getEvery(5, '/v1/failures?limit=300'),
    certificates: getEvery(30, '/v1/certificates'),
    status: getEvery(10, '/v1/config/status?stale'),
  });
}

// === What is wrong ===

/** Each as `{level, text, page}`, the worst first. */
function concerns({ cluster, stats, backends, certificates, status, canaries }) {
  const found = [...ofCluster(cluster), ...ofStatus(status), ...ofReloads(status), ...ofContainers(status), ...ofMissing(cluster, stats, backends), ...ofServices(backends), ...ofTraffic(stats), ...ofCanaries(canaries), ...ofCertificates(certificates)];
  return found.sort((one, other) => (one.level === 'bad' ? 0 : 1) - (other.level === 'bad' ? 0 : 1));
}

function ofCluster({ leader, nodes, zone_warning: zoneWarning }) {
  const newest = Math.max(...nodes.map((node) => node.config_version ?? 0));
  const found = leader == null ? [{ level: 'bad', text: 'No leader: changes are blocked until a majority of the nodes is available' }] : [];
  if (!newest) found.push({ level: 'warn', text: 'There is no configuration yet', page: 'configuration' });
  if (zoneWarning) found.push({ level: 'warn', text: zoneWarning[0].toUpperCase() + zoneWarning.slice(1) });
  for (const { name, state, lag, draining, config_version: version } of nodes) {
    if (state === 'unreachable') found.push({ level: 'bad', text: `Node ${name} does not respond` });
    if (state === 'stopped') found.push({ level: 'bad', text: `Node ${name} has left the consensus: check its disk` });
    else if (lag > LAG_MAX) found.push({ level: 'warn', text: `Node ${name} is ${count(lag)} entries behind` });
    else if (version != null && version < newest) found.push({ level: 'warn', text: `Node ${name} runs version ${version} of the configuration, others ${newest}`, page: 'history' });
    if (draining) found.push({ level: 'warn', text: `Node ${name} is draining: it is about to stop` });
  }
  return found;
}

function ofStatus(status) {
  return Object.entries(status.nodes).flatMap(([name, { error, file_error: refused }]) => [
    error && { level: 'bad', text: `Node ${name} cannot run the current configuration: ${error}`, page: 'configuration' },
    refused && { level: 'warn', text: `The gateway file of node ${name} was rejected: ${refused}`, page: 'configuration' },
  ].filter(Boolean));
}

/** Omits certificates, because `ofCertificates` reports them. */
function ofReloads(status) {
  const notices = reloadNotices(status).filter(({ source }) => !source.startsWith('certificate '));
  return notices.map(({ level, text, problem }) => ({ level, text: `${text}: ${problem}`, page: 'configuration' }));
}

function ofContainers({ containers = [] }) {
  if (!containers.length) return [];
  const [{ container, node, problem }] = containers;
  const more = containers.length > 1 ? `; and ${containers.length - 1} more` : '';
  return [{ level: 'warn', text: `${container ? `Container ${container}` : `Node ${node}`}: ${problem}${more}`, page: 'configuration' }];
}

/** What a node has not said may be anything. */
function ofMissing({ nodes }, ...responses) {
  const missing = new Set(responses.flatMap((response) => response.missing));
  const slow = nodes.filter((node) => missing.has(node.name) && !['unreachable', 'stopped'].includes(node.state));
  return slow.map(({ name }) => ({ level: 'warn', text: `Node ${name} did not report its traffic and endpoints in time, so they are not included` }));
}

function ofServices({ services }) {
  return services.filter(trouble).map((service) => {
    const { name, available, total, failing } = service;
    let text = `${count(failing)} of ${plural(total, 'endpoint')} of service ${name} ${failing === 1 ? 'is' : 'are'} not healthy`;
    if (!available) text = total ? `No endpoint of service ${name} is healthy` : `Service ${name} has no endpoint, and requests are routed to it`;
    return { level: available ? 'warn' : 'bad', text, page: 'services', parameters: { service: name } };
  });
}

function ofTraffic(stats) {
  const failing = stats.routes.filter((route) => route.error_rate > ERRORS_MIN && route.error_rate > ERRORS_MAX * route.rate);
  return failing.map((route) => ({
    level: 'bad',
    text: `${percent(route.error_rate / route.rate)} of the requests ${route.name ? `for route ${route.name}` : 'without a route'} fail`,
    page: 'failures',
    parameters: { route: route.name },
  }));
}

function ofCanaries(canaries) {
  const failed = canaries.filter((canary) => canary.state === 'failed');
  return failed.map(({ route }) => ({ level: 'warn', text: `The canary of route ${route} failed and gets no requests`, page: 'routes', parameters: { name: route } }));
}

/** One that gogate renews may have a short life. */
export function endsSoon({ not_after: end, source, error }) {
  return Boolean(end) && daysUntil(end) < (source === 'acme' && !error ? 0 : DAYS_MIN);
}

/** Returns whether a node's entry for a certificate is only the API's placeholder for a node that did not respond. */
export const isUnreported = ({ problem }) => problem === 'the node does not respond';

function ofCertificates(certificates) {
  return certificates.flatMap((certificate) => {
    const { name, not_after: end, nodes, error, state } = certificate;
    const problem = Object.values(nodes).find((node) => node.problem && !isUnreported(node))?.problem;
    const days = end && daysUntil(end);
    if (endsSoon(certificate)) return [{ level: days < 3 ? 'bad' : 'warn', text: `Certificate ${name} ${days < 0 ? 'has expired' : `expires in ${plural(days, 'day')}`}`, page: 'certificates' }];
    if (error) return [{ level: end ? 'warn' : 'bad', text: `Ordering certificate ${name} failed: ${error}`, page: 'certificates' }];
    if (state === 'pending' && !end) return [{ level: 'warn', text: `Certificate ${name} is being ordered`, page: 'certificates' }];
    return problem ? [{ level: 'bad', text: `Certificate ${name}: ${problem}`, page: 'certificates' }] : [];
  });
}

// === View ===

function verdict(data) {
  const found = concerns(data);
  if (!found.length) return !data.rollouts.regressions.length && h('p', { class: 'verdict' }, 'No problems detected.');
  return h('ul', { class: 'concerns', 'aria-label': 'Problems' }, found.slice(0, ROWS_MAX).map(({ level, text, page, parameters }) =>
    h('li', { class: level, 'data-key': page ? address(page, parameters) : null }, page ? link(page, parameters, text) : text)),
  found.length > ROWS_MAX && h('li', {}, `and ${count(found.length - ROWS_MAX)} more`));
}

function runningCanaries({ canaries }) {
  const running = canaries.filter((canary) => canary.state === 'running').slice(0, ROWS_MAX);
  return running.length > 0 && h('ul', { class: 'nodes', 'aria-label': 'Canaries' },
    running.map((canary) => h('li', {}, canaryState(canary), ' on route ', link('routes', { name: canary.route }, canary.route))));
}

function tiles(now, past, changes, nodeCount) {
  const tile = (name, value, detail, values, options) => h('div', { class: 'tile' }, h('dt', {}, name),
    h('dd', {}, h('strong', {}, value), h('span', {}, detail), chart(values, past, changes, { label: name, format: (own) => `${rate(own)}/s`, ...options })));
  const errors = (name, field) => tile(name, rate(now[field] ?? past[field].at(-1)), now[field] > 0 ? `${percent(now[field] / now.rate)} of requests` : '', past[field]);
  // The current percentiles are reported by node. Only the history has a percentile over all requests.
  const [latencyName, latencyDetail] = nodeCount > 1
    ? ['p95 of the slowest node', `${now.slowest ? `${now.slowest}; ` : ''}chart: all nodes`]
    : ['Latency, p95', now.p99 == null ? '' : `p99: ${latency(now.p99)}`];
  return h('dl', { class: 'tiles' },
    tile('Requests/s', rate(now.rate ?? past.rate.at(-1)), '', past.rate),
    errors('4xx/s', 'client_error_rate'),
    errors('5xx/s', 'error_rate'),
    tile(latencyName, latency(now.p95), latencyDetail, past.p95_ms, { label: 'p95 of all nodes', format: latency, unit: '\u00a0ms' }),
    tile('Connections', count(now.connections), '', past.connections, { format: count }));
}

function nodes({ cluster, stats }) {
  const level = { leader: 'good', follower: 'good', learner: 'good', unreachable: 'bad' };
  const totals = (node) => stats.nodes.find((one) => one.name === node.name);
  return table('Nodes', [
    { name: 'Node', cell: (node) => node.name },
    ...(cluster.nodes.some((node) => node.zone) ? [{ name: 'Zone', cell: (node) => node.zone ?? '–' }] : []),
    { name: 'State', cell: (node) => state(node.draining ? 'draining' : node.state, node.draining ? 'warn' : level[node.state] ?? 'warn') },
    { name: 'Lag', number: true, cell: (node) => count(node.lag) },
    { name: 'Configuration', number: true, cell: (node) => count(node.config_version) },
    { name: 'Build', wide: true, cell: (node) => node.build ?? '–' },
    ...columns(totals),
  ], cluster.nodes, { key: (node) => node.id, empty: 'There are no nodes.' });
}

/** Failed requests that have everything but the moment and the client in common are one row; the latest come first. */
function reasons({ failures }) {
  const alike = new Map();
  for (const failure of failures) {
    // Scanners make up hosts: without a route these are no reason for rows of their own.
    const key = JSON.stringify([failure.status, failure.reason, target(failure), failure.route && failure.host]);
    // The first is the newest.
    if (!alike.has(key)) alike.set(key, { ...failure, key, all: [] });
    alike.get(key).all.push(failure);
  }
  const latest = (field) => (row) => {
    const others = new Set(row.all.map((failure) => failure[field])).size - 1;
    return [breakable(row[field] ?? NONE), others > 0 && h('small', {}, `and ${count(others)} more`)];
  };
  return [
    table('Recent failures', [
      { name: 'Reason', cell: ({ reason }) => link('failures', { reason }, reason.replaceAll('_', ' ')) },
      { name: 'Status', cell: ({ status }) => state(String(status), status >= 500 ? 'bad' : 'warn') },
      { name: 'Host', cell: latest('host') },
      { name: 'Route → endpoint', cell: target },
      { name: 'Client', cell: latest('client') },
      { name: 'Recent count', number: true, cell: (row) => plural(row.all.length, 'time') },
      { name: 'Last seen', number: true, cell: ({ at }) => ago(at) },
    ], [...alike.values()].slice(0, ROWS_MAX), { key: (row) => row.key, empty: 'No request has failed.' }),
    alike.size > ROWS_MAX && h('p', { class: 'empty' }, link('failures', {}, 'Earlier failures')),
  ];
}

function view(data, context) {
  return [
    regressionBanners(data.rollouts.regressions, context),
    trialBanners(data.rollouts.trials, context),
    verdict(data),
    runningCanaries(data),
    tiles(total(data.stats), data.history, data.versions, data.cluster.nodes.length),
    h('h2', {}, 'Nodes', h('small', {}, link('cluster', {}, tolerance(data.cluster).text))),
    nodes(data),
    h('h2', {}, 'Recent failures'),
    reasons(data.failures),
  ];
}

export default { title: 'Overview', load, view };
