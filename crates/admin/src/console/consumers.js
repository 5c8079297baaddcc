// The consumers with their usage, and the keys and history of one consumer.

import { all, download, get, getList, orNull, withQuery } from './api.js';
import { h } from './dom.js';
import { PAGE_ROWS, attempt, change, choice, clearResult, form, input, pageLinks, resultNotice } from './forms.js';
import { filterField, link, state } from './parts.js';
import { table } from './table.js';
import { NONE, count, now, time } from './text.js';

/** The share of a quota from which a consumer is highlighted. */
const WARNING_SHARE = 0.8;
const KEY_LIFETIMES = [['', 'Never'], ['24h', 'In 1 day'], ['720h', 'In 30 days'], ['2160h', 'In 90 days'], ['8760h', 'In 1 year']];
const EXPORTED_MONTHS = [['1', 'Last month'], ['0', 'This month so far'], ['2', 'Two months ago'], ['3', 'Three months ago']];

const path = (name) => `/v1/consumers/${encodeURIComponent(name)}`;
const utc = (at) => at.slice(0, 16).replace('T', ' ');
const planChoice = (plans, selected) => choice('Plan', 'plan', plans.map(({ name }) => [name, name]), selected);

function load({ parameters: { name, filter, after, near } }) {
  const plans = get('/v1/plans?stale');
  if (name) return all({ name, plans, consumer: orNull(get(`${path(name)}?stale`)), usage: orNull(get(`${path(name)}/usage?stale`)) });
  if (near) return all({ plans, nearQuota: get(withQuery('/v1/usage', { above: 100 * WARNING_SHARE, after, limit: PAGE_ROWS, stale: 'true' })) });
  return all({ plans, consumers: getList(withQuery('/v1/consumers', { search: filter?.trim(), after, limit: PAGE_ROWS, stale: 'true' })) });
}

function status({ disabled, used, quota, plan }, plans) {
  if (disabled) return state('disabled');
  if (quota && used >= quota && plans.some(({ name, soft_quota: isSoft }) => isSoft && name === plan)) return state('served beyond the quota', 'warn');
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

function exportForm(context) {
  const save = ({ ago, metadata = '' }) => {
    const names = metadata.split(/[\s,]+/).filter(Boolean).map((name) => `&metadata=${encodeURIComponent(name)}`).join('');
    return attempt(context, () => download(`/v1/usage?format=csv&by_plan&per=month&ago=${ago}${names}`, 'usage.csv', 'text/csv'));
  };
  const fields = [choice('Period', 'ago', EXPORTED_MONTHS), input('Metadata to include', 'metadata', { placeholder: 'billing_id' })];
  return [h('h2', {}, 'Export the usage'), form('export', fields, 'Download CSV', save)];
}

function nearQuotaList({ nearQuota, plans }, context) {
  const hasMore = nearQuota.length >= PAGE_ROWS;
  return [
    h('p', { class: 'hint' }, link('consumers', {}, 'All consumers')),
    h('h2', {}, `Consumers that have used ${100 * WARNING_SHARE} % of their quota`),
    table('Consumers near their quota', [
      { name: 'Consumer', cell: ({ consumer }) => link('consumers', { name: consumer }, consumer) },
      { name: 'Plan', cell: ({ plan }) => plan },
      { name: 'State', cell: (usage) => status(usage, plans) },
      { name: 'Requests', cell: usageBar },
      { name: 'Overage', number: true, cell: ({ overage }) => count(overage) },
    ], nearQuota, { key: ({ consumer }) => consumer, empty: 'No consumer is near its quota.' }),
    hasMore && h('p', { class: 'actions' }, link('consumers', { ...context.parameters, after: nearQuota.at(-1).consumer }, 'Next page')),
  ];
}

function list({ consumers, plans }, context) {
  const { filter, after } = context.parameters;
  return [
    filterField(context, 'Name or metadata'),
    h('h2', {}, filter ? 'Matching consumers' : 'All consumers', h('small', {}, count(consumers.total))),
    table('Consumers', [
      { name: 'Consumer', cell: ({ name }) => link('consumers', { name }, name) },
      { name: 'Plan', cell: ({ plan }) => plan },
      { name: 'State', cell: (consumer) => status(consumer, plans) },
      { name: 'Requests', cell: usageBar },
      { name: 'Period ends (UTC)', wide: true, cell: (consumer) => utc(consumer.period_end) },
      { name: 'Keys', number: true, cell: ({ keys }) => count(keys.length) },
    ], consumers.rows, { key: ({ name }) => name, empty: filter || after ? 'No matching consumers.' : 'There is no consumer.' }),
    pageLinks(consumers, 'name', context),
    h('p', { class: 'actions' }, link('consumers', { near: 'yes' }, 'Consumers near their quota')),
    context.mayWrite() && creationForm(plans, context),
    exportForm(context),
  ];
}

function keySection({ name, keys }, context) {
  const revoke = (id) => confirm(`Revoke the key ${id} of ${name}? This cannot be undone.`)
    && change(context, ['DELETE', `${path(name)}/keys/${id}`], () => `Revoked the key ${id}.`);
  const create = (key) => change(context, ['POST', `${path(name)}/keys`, key], (created) => [`Copy the new key of ${name} now. It is not shown again: `, h('code', { class: 'long' }, created.key)]);
  const update = ({ id, ...settings }) => change(context, ['PATCH', `${path(name)}/keys/${id}`, settings], () => `Changed the key ${id}.`);
  const updateFields = [
    choice('Key', 'id', keys.map(({ id, label }) => [id, label ? `${id} (${label})` : id])),
    input('New label', 'label', { maxlength: 64 }),
    choice('New expiry', 'expires_in', [['', 'Unchanged'], ...KEY_LIFETIMES.slice(1)]),
  ];
  const expiry = ({ expires_at: at }) => (at && Date.parse(at) <= now() ? state('expired', 'warn') : at ? time(at) : 'never');
  return [
    h('h2', {}, 'API keys'),
    table('API keys', [
      { name: 'Id', cell: ({ id }) => id },
      { name: 'Label', cell: ({ label }) => label ?? NONE },
      { name: 'Created', wide: true, cell: (key) => time(key.created_at) },
      { name: 'Last used', cell: ({ last_used_at: at }) => (at ? time(at) : 'no use recorded') },
      { name: 'Expires', cell: expiry },
      context.mayWrite() && { name: 'Action', cell: ({ id }) => h('button', { class: 'line', type: 'button', onclick: () => revoke(id) }, 'Revoke') },
    ].filter(Boolean), keys, { key: ({ id }) => id, empty: 'This consumer has no key.' }),
    context.mayWrite() && form('key', [input('Label', 'label', { maxlength: 64 }), choice('Expires', 'expires_in', KEY_LIFETIMES)], 'Create key', create),
    context.mayWrite() && keys.length > 0 && form(`keys ${keys.map(({ id, label }) => id + label)}`, updateFields, 'Change key', update),
  ];
}

function creditForm({ consumer, credited }, context) {
  const credit = ({ requests, reason }) => {
    if (!requests && !confirm(`Reset the usage of ${consumer} in the current period?`)) return;
    const amount = requests ? { requests: Number(requests) } : { reset: true };
    const id = `console-${crypto.getRandomValues(new Uint32Array(2)).join('-')}`;
    change(context, ['PUT', `${path(consumer)}/credits/${id}`, { ...amount, reason }], (result) => `Credited ${count(result.credited)} requests.`);
  };
  const fields = [input('Requests to credit', 'requests', { type: 'number', min: 1, placeholder: 'all' }), input('Reason', 'reason')];
  return form(`credit ${consumer} ${credited}`, fields, 'Credit', credit);
}

function settingsSection({ name, plan, disabled, quota, has_own_quota: hasOwnQuota }, plans, context) {
  const ownQuota = hasOwnQuota ? quota : '';
  const save = (values) => {
    const quotaSetting = values.quota ? { quota: Number(values.quota) } : hasOwnQuota && { plan_quota: true };
    change(context, ['PUT', path(name), { plan: values.plan, disabled: values.disabled === 'true', ...quotaSetting }], () => `Saved the consumer ${name}.`);
  };
  const remove = () => confirm(`Delete ${name} with its keys? Its usage stays in the exports. This cannot be undone.`)
    && change(context, ['DELETE', path(name)], () => `Deleted the consumer ${name}.`, { name: null });
  const fields = [
    planChoice(plans, plan),
    choice('State', 'disabled', [['false', 'Enabled'], ['true', 'Disabled']], `${disabled}`),
    input('Own quota', 'quota', { type: 'number', min: 1, value: ownQuota, placeholder: 'as in the plan' }),
  ];
  return [
    h('h2', {}, 'Settings'),
    form(`settings ${name} ${plan} ${disabled} ${ownQuota}`, fields, 'Save', save),
    h('p', { class: 'actions' }, h('button', { type: 'button', onclick: remove }, 'Delete consumer'), link('bans', { kind: 'consumer', target: name }, 'Ban this consumer')),
  ];
}

function details({ name, consumer, usage, plans }, context) {
  const back = h('p', { class: 'hint' }, link('consumers', {}, 'All consumers'));
  if (!consumer || !usage) return [back, h('p', { class: 'empty' }, `There is no consumer ${name}.`)];
  const facts = [
    ['Plan', consumer.plan],
    ['State', status(consumer, plans)],
    ['Requests', usageBar(consumer)],
    usage.plans.length > 1 && ['By plan', usage.plans.map(({ plan, used }) => `${plan}: ${count(used)}`).join(', ')],
    usage.credited > 0 && ['Credited', count(usage.credited)],
    usage.overage > 0 && ['Overage', count(usage.overage)],
    ...Object.entries(consumer.metadata),
  ].filter(Boolean);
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
    context.mayWrite() && creditForm(usage, context),
    context.mayWrite() && settingsSection(consumer, plans, context),
  ];
}

function view(data, context) {
  if (data.name) return [resultNotice(), details(data, context)];
  return [resultNotice(), data.nearQuota ? nearQuotaList(data, context) : list(data, context)];
}

export default { title: 'Consumers', load, view, reset: clearResult };
