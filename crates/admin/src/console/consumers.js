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
const EXPORTED_ROWS = [
  ['by_plan', 'Requests by plan'],
  ['by_plan&tokens', 'Requests and tokens by plan'],
  ['by_model', 'Tokens by model'],
  ['by_target', 'Tokens by target'],
];

const path = (name) => `/v1/consumers/${encodeURIComponent(name)}`;
const utc = (at) => at.slice(0, 16).replace('T', ' ');
const planChoice = (plans, selected) => choice('Plan', 'plan', plans.map(({ name }) => [name, name]), selected);

function load({ parameters: { name, filter, after, near } }) {
  const plans = get('/v1/plans?stale');
  if (name) return all({ name, plans, consumer: orNull(get(`${path(name)}?stale`)), usage: orNull(get(`${path(name)}/usage?stale`)) });
  if (near) return all({ plans, nearQuota: get(withQuery('/v1/usage', { above: 100 * WARNING_SHARE, after, limit: PAGE_ROWS, stale: 'true' })) });
  return all({ plans, consumers: getList(withQuery('/v1/consumers', { search: filter?.trim(), after, limit: PAGE_ROWS, stale: 'true' })) });
}

const total = ({ input, output }) => input + output;
const hasTokens = ({ tokens, token_quota: quota }) => Boolean(quota) || total(tokens) > 0;

function status({ disabled, used, quota, tokens, token_quota: tokenQuota, plan }, plans) {
  if (disabled) return state('disabled');
  const share = Math.max(quota ? used / quota : 0, tokenQuota ? total(tokens) / tokenQuota : 0);
  if (share >= 1 && plans.some(({ name, soft_quota: isSoft }) => isSoft && name === plan)) return state('served beyond the quota', 'warn');
  if (share >= 1) return state('quota used up', 'bad');
  return share >= WARNING_SHARE ? state('near the quota', 'warn') : state('enabled', 'good');
}

function usageBar({ used, quota }) {
  if (!quota) return `${count(used)}, no quota`;
  const width = Math.min(100, (100 * used) / quota).toFixed(1);
  return [`${count(used)} of ${count(quota)}`, h('svg', { class: 'quota', viewBox: '0 0 100 1', preserveAspectRatio: 'none', 'aria-hidden': 'true' }, h('path', { d: `M0 0H${width}V1H0Z` }))];
}

const tokenBar = ({ tokens, token_quota: quota }) => usageBar({ used: total(tokens), quota });

/** Returns the column of tokens in a list, or no column if none of the rows concerns language models. */
const tokenColumn = (rows) => (rows.some(hasTokens) ? [{ name: 'Tokens', cell: tokenBar }] : []);

const TOKEN_COUNT_COLUMNS = [
  { name: 'Input tokens', number: true, cell: ({ tokens }) => count(tokens.input) },
  { name: 'Output tokens', number: true, cell: ({ tokens }) => count(tokens.output) },
];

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
  const save = ({ ago, rows, metadata = '' }) => {
    const names = metadata.split(/[\s,]+/).filter(Boolean).map((name) => `&metadata=${encodeURIComponent(name)}`).join('');
    return attempt(context, () => download(`/v1/usage?format=csv&${rows}&per=month&ago=${ago}${names}`, 'usage.csv', 'text/csv'));
  };
  const fields = [choice('Period', 'ago', EXPORTED_MONTHS), choice('Rows', 'rows', EXPORTED_ROWS), input('Metadata to include', 'metadata', { placeholder: 'billing_id' })];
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
      ...tokenColumn(nearQuota),
      { name: 'Overage', number: true, cell: ({ overage, token_overage: tokens }) => [count(overage), tokens > 0 && h('small', {}, `${count(tokens)} tokens`)] },
    ], nearQuota, { key: ({ consumer }) => consumer, empty: 'No consumer is near its quota.' }),
    hasMore && h('p', { class: 'actions' }, link('consumers', { ...context.loadedParameters, after: nearQuota.at(-1).consumer }, 'Next page')),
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
      ...tokenColumn(consumers.rows),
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

function creditForm(usage, context) {
  const { consumer, credited, credited_tokens: creditedTokens } = usage;
  const describe = (result) => `Credited ${count(result.credited)} requests${hasTokens(usage) ? ` and ${count(total(result.credited_tokens))} tokens` : ''}.`;
  const credit = ({ reason, ...values }) => {
    const amounts = Object.entries(values).filter(([, value]) => value).map(([name, value]) => [name, Number(value)]);
    if (!amounts.length && !confirm(`Reset the usage of ${consumer} in the current period?`)) return;
    const amount = amounts.length ? Object.fromEntries(amounts) : { reset: true };
    const id = `console-${crypto.getRandomValues(new Uint32Array(2)).join('-')}`;
    change(context, ['PUT', `${path(consumer)}/credits/${id}`, { ...amount, reason }], describe);
  };
  const amountField = (label, name) => input(label, name, { type: 'number', min: 1, placeholder: hasTokens(usage) ? '' : 'all' });
  const tokenFields = hasTokens(usage) ? [amountField('Input tokens', 'input_tokens'), amountField('Output tokens', 'output_tokens')] : [];
  const fields = [amountField('Requests to credit', 'requests'), ...tokenFields, input('Reason', 'reason')];
  return [
    form(`credit ${consumer} ${credited} ${total(creditedTokens)} ${hasTokens(usage)}`, fields, 'Credit', credit),
    hasTokens(usage) && h('p', { class: 'hint' }, 'A credit without any amount resets all requests and tokens of the current period.'),
  ];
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

function modelSection({ models }) {
  return [
    h('h2', {}, 'Models', h('small', {}, 'in the current period, before credits')),
    table('Usage by model', [
      { name: 'Model', cell: ({ model }) => model },
      { name: 'Requests', number: true, cell: ({ requests }) => count(requests) },
      ...TOKEN_COUNT_COLUMNS,
    ], models, { key: ({ model }) => model }),
  ];
}

function targetSection({ targets }) {
  const [inputColumn, outputColumn] = TOKEN_COUNT_COLUMNS;
  return [
    h('h2', {}, 'Targets', h('small', {}, 'input tokens include cached input and cache writes')),
    table('Usage by target', [
      { name: 'Service', cell: ({ service }) => service },
      { name: 'Model', cell: ({ model }) => model },
      { name: 'Requests', number: true, cell: ({ requests }) => count(requests) },
      inputColumn,
      { name: 'Cached input', number: true, cell: (target) => count(target.cached_input_tokens) },
      { name: 'Cache writes', number: true, cell: (target) => count(target.cache_write_tokens) },
      outputColumn,
    ], targets, { key: ({ service, model }) => `${service} ${model}` }),
  ];
}

function details({ name, consumer, usage, plans }, context) {
  const back = h('p', { class: 'hint' }, link('consumers', {}, 'All consumers'));
  if (!consumer || !usage) return [back, h('p', { class: 'empty' }, `There is no consumer ${name}.`)];
  const facts = [
    ['Plan', consumer.plan],
    ['State', status(consumer, plans)],
    ['Requests', usageBar(consumer)],
    hasTokens(consumer) && ['Tokens', tokenBar(consumer)],
    usage.plans.length > 1 && ['By plan', usage.plans.map(({ plan, used }) => `${plan}: ${count(used)}`).join(', ')],
    usage.credited > 0 && ['Credited', count(usage.credited)],
    usage.overage > 0 && ['Overage', count(usage.overage)],
    total(usage.credited_tokens) > 0 && ['Token credit', count(total(usage.credited_tokens))],
    usage.token_overage > 0 && ['Token overage', count(usage.token_overage)],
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
      ...[usage, ...usage.previous].some(hasTokens) ? TOKEN_COUNT_COLUMNS : [],
    ], [usage, ...usage.previous], { key: (period) => period.period_start }),
    context.mayWrite() && creditForm(usage, context),
    usage.models.length > 0 && modelSection(usage),
    usage.targets?.length > 0 && targetSection(usage),
    context.mayWrite() && settingsSection(consumer, plans, context),
  ];
}

function view(data, context) {
  if (data.name) return [resultNotice(), details(data, context)];
  return [resultNotice(), data.nearQuota ? nearQuotaList(data, context) : list(data, context)];
}

export default { title: 'Consumers', load, view, reset: clearResult };
