// The consumers with their usage, and the keys and history of one consumer.

import { all, get, getList, orNull, withQuery } from './api.js';
import { h } from './dom.js';
import { PAGE_ROWS, change, choice, clearResult, form, input, pageLinks, resultNotice } from './forms.js';
import { filterField, link, state } from './parts.js';
import { table } from './table.js';
import { count, now, time } from './text.js';

/** The share of a quota from which a consumer is highlighted. */
const WARNING_SHARE = 0.8;
const KEY_LIFETIMES = [['', 'Never'], ['24h', 'In 1 day'], ['720h', 'In 30 days'], ['2160h', 'In 90 days'], ['8760h', 'In 1 year']];

const path = (name) => `/v1/consumers/${encodeURIComponent(name)}`;
const utc = (at) => at.slice(0, 16).replace('T', ' ');
const planChoice = (plans, selected) => choice('Plan', 'plan', plans.map(({ name }) => [name, name]), selected);

function load({ parameters: { name, filter, after } }) {
  const plans = get('/v1/plans?stale');
  if (name) return all({ name, plans, consumer: orNull(get(`${path(name)}?stale`)), usage: orNull(get(`${path(name)}/usage?stale`)) });
  return all({ plans, consumers: getList(withQuery('/v1/consumers', { search: filter?.trim(), after, limit: PAGE_ROWS, stale: 'true' })) });
}

function status({ disabled, used, quota }) {
  if (disabled) return state('disabled');
  if (quota && used >= quota) return state('quota used up', 'bad');
  return quota && used >= quota * WARNING_SHARE ? state('near the quota', 'warn') : state('enabled', 'good');
}

function usageBar({ used, quota }) {
  if (!quota) return `${count(used)}, no quota`;
  const width = Math.min(100, (100 * used) / quota).toFixed(1);
  return [`${count(used)} of ${count(quota)}`, h('svg', { class: 'quota', viewBox: '0 0 100 1', preserveAspectRatio: 'none', 'aria-hidden': 'true' }, h('path', { d: `M0 0H${width}V1H0Z` }))];
}

function creationForm(plans, context) {
  if (!plans.length) return h('p', { class: 'hint' }, 'To create consumers, declare ', h('code', {}, 'plans'), ' in the configuration.');
  const create = async ({ name = '', plan }) => {
    // Saving would change the plan of an existing consumer, so show that consumer instead.
    if (await get(path(name)).catch(() => null)) return context.go({ name });
    return change(context, ['PUT', path(name), { plan }], () => `Created the consumer ${name}.`, { name });
  };
  return [h('h2', {}, 'New consumer'), form(`new ${plans.map(({ name }) => name)}`, [input('Name', 'name', { required: true }), planChoice(plans)], 'Create', create)];
}

function list({ consumers, plans }, context) {
  const { filter, after } = context.parameters;
  return [
    filterField(context, 'Name or metadata'),
    h('h2', {}, filter ? 'Matching consumers' : 'All consumers', h('small', {}, count(consumers.total))),
    table('Consumers', [
      { name: 'Consumer', cell: ({ name }) => link('consumers', { name }, name) },
      { name: 'Plan', cell: ({ plan }) => plan },
      { name: 'State', cell: status },
      { name: 'Requests', cell: usageBar },
      { name: 'Period ends (UTC)', wide: true, cell: (consumer) => utc(consumer.period_end) },
      { name: 'Keys', number: true, cell: ({ keys }) => count(keys.length) },
    ], consumers.rows, { key: ({ name }) => name, empty: filter || after ? 'No matching consumers.' : 'There is no consumer.' }),
    pageLinks(consumers, 'name', context),
    context.mayWrite() && creationForm(plans, context),
  ];
}

function keySection({ name, keys }, context) {
  const revoke = (id) => confirm(`Revoke the key ${id} of ${name}? This cannot be undone.`)
    && change(context, ['DELETE', `${path(name)}/keys/${id}`], () => `Revoked the key ${id}.`);
  const create = (key) => change(context, ['POST', `${path(name)}/keys`, key], (created) => [`Copy the new key of ${name} now. It is not shown again: `, h('code', { class: 'long' }, created.key)]);
  const expiry = ({ expires_at: at }) => (at && Date.parse(at) <= now() ? state('expired', 'warn') : at ? time(at) : 'never');
  return [
    h('h2', {}, 'API keys'),
    table('API keys', [
      { name: 'Id', cell: ({ id }) => id },
      { name: 'Created', cell: (key) => time(key.created_at) },
      { name: 'Expires', cell: expiry },
      context.mayWrite() && { name: 'Action', cell: ({ id }) => h('button', { class: 'line', type: 'button', onclick: () => revoke(id) }, 'Revoke') },
    ].filter(Boolean), keys, { key: ({ id }) => id, empty: 'This consumer has no key.' }),
    context.mayWrite() && form('key', choice('Expires', 'expires_in', KEY_LIFETIMES), 'Create key', create),
  ];
}

function settingsSection({ name, plan, disabled }, plans, context) {
  const save = (values) => change(context, ['PUT', path(name), { plan: values.plan, disabled: values.disabled === 'true' }], () => `Saved the consumer ${name}.`);
  const remove = () => confirm(`Delete ${name} with its keys and usage? This cannot be undone.`)
    && change(context, ['DELETE', path(name)], () => `Deleted the consumer ${name}.`, { name: null });
  const fields = [planChoice(plans, plan), choice('State', 'disabled', [['false', 'Enabled'], ['true', 'Disabled']], `${disabled}`)];
  return [
    h('h2', {}, 'Settings'),
    form(`settings ${name} ${plan} ${disabled}`, fields, 'Save', save),
    h('p', { class: 'actions' }, h('button', { type: 'button', onclick: remove }, 'Delete consumer'), link('bans', { kind: 'consumer', target: name }, 'Ban this consumer')),
  ];
}

function details({ name, consumer, usage, plans }, context) {
  const back = h('p', { class: 'hint' }, link('consumers', {}, 'All consumers'));
  if (!consumer || !usage) return [back, h('p', { class: 'empty' }, `There is no consumer ${name}.`)];
  const facts = [['Plan', consumer.plan], ['State', status(consumer)], ['Requests', usageBar(consumer)], ...Object.entries(consumer.metadata)];
  return [
    back,
    h('h2', {}, name),
    h('dl', { class: 'steps' }, facts.map(([label, value]) => h('div', {}, h('dt', { class: 'long' }, label), h('dd', {}, value)))),
    keySection(consumer, context),
    h('h2', {}, 'Usage'),
    table('Usage', [
      { name: 'From (UTC)', cell: (period) => utc(period.period_start) },
      { name: 'Until (UTC)', cell: (period) => utc(period.period_end) },
      { name: 'Requests', number: true, cell: ({ used }) => count(used) },
    ], [usage, ...usage.previous], { key: (period) => period.period_start }),
    context.mayWrite() && settingsSection(consumer, plans, context),
  ];
}

const view = (data, context) => [resultNotice(), data.name ? details(data, context) : list(data, context)];

export default { title: 'Consumers', load, view, reset: clearResult };
