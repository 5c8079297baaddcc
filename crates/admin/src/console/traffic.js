// What the cluster does now, and did in the last minutes.

import { get, getEvery } from './api.js';
import { notice, state } from './parts.js';
import { latency, now, plural, rate } from './text.js';

/** `/v1/stats`. The first response after a while has no window yet, and so no rates: they are unknown, not 0. */
export async function stats() {
  const stats = await get('/v1/stats');
  if (stats.window_ms) return stats;
  const parts = [...stats.routes.flatMap((route) => route.services), ...stats.services.flatMap((service) => service.endpoints)];
  for (const row of [stats.nodes, stats.routes, stats.services, stats.budgets, parts].flat()) {
    for (const name of Object.keys(row)) if (name.endsWith('rate')) row[name] = null;
  }
  return stats;
}

/** `/v1/stats/history`, with the time of the response in `receivedAt`, because the samples have no times. */
export async function history() {
  const history = await getEvery(9, '/v1/stats/history');
  history.receivedAt ??= now();
  return history;
}

export const byName = (rows) => new Map(rows.map((row) => [row.name, row]));

/** Says so if some routes have traffic that is not counted in here. */
export function omitted({ omitted_routes: routes }) {
  return routes > 0 && notice('', `Statistics cover only the busiest routes; ${plural(routes, 'other route is', 'other routes are')} omitted.`);
}

/** All nodes together. Latencies cannot be added: those of the slowest node count. */
export function total(stats) {
  const sum = (value) => stats.nodes.reduce((sum, node) => sum + (value(node) ?? 0), 0);
  const most = (value) => stats.nodes.map(value).reduce((most, one) => (one != null && (most == null || one > most) ? one : most), null);
  const p95 = most((node) => node.latency_ms?.p95);
  return {
    rate: stats.window_ms ? sum((node) => node.rate) : null,
    error_rate: stats.window_ms ? sum((node) => node.error_rate) : null,
    client_error_rate: stats.window_ms ? sum((node) => node.client_error_rate) : null,
    connections: sum((node) => node.connections?.active),
    p95,
    slowest: p95 == null ? null : stats.nodes.find((node) => node.latency_ms?.p95 === p95).name,
    p99: most((node) => node.latency_ms?.p99),
  };
}

/** Columns of whatever has requests; `totals` finds them in a row. */
export function columns(totals = (row) => row.totals) {
  const latencies = (name, wide) => {
    const by = (row) => totals(row)?.latency_ms?.[name];
    return { name, number: true, wide, by, cell: (row) => latency(by(row)) };
  };
  return [
    { name: 'Requests/s', number: true, by: (row) => totals(row)?.rate, cell: (row) => rate(totals(row)?.rate) },
    { name: '4xx/s', number: true, by: (row) => totals(row)?.client_error_rate, cell: (row) => rate(totals(row)?.client_error_rate) },
    { name: '5xx/s', number: true, by: (row) => totals(row)?.error_rate, cell: (row) => errors(totals(row)) },
    latencies('p50', true),
    latencies('p95', false),
    latencies('p99', true),
  ];
}

/** 5xx a second, which stand out where there are any. */
export function errors(totals) {
  return totals?.error_rate > 0 ? state(rate(totals.error_rate), 'bad') : rate(totals?.error_rate);
}
