// When each certificate ends, whether every node has it, and how its orders go.

import { get, isUnknown, send } from './api.js';
import { h } from './dom.js';
import { endsSoon, isUnreported } from './overview.js';
import { breakable, notice, state } from './parts.js';
import { table } from './table.js';
import { NONE, day, daysUntil, now, plural, time } from './text.js';

async function load() {
  const [certificates, accounts] = await Promise.all([get('/v1/certificates'), get('/v1/acme-accounts?stale')]);
  return { certificates, accounts };
}

/** What became of the last renewal that was asked for here: `{level, message}`; without a level it is under way. */
let outcome = null;

async function renew(name, context) {
  outcome = { level: '', message: `Renewing ${name}…` };
  context.draw();
  try {
    await send('POST', `/v1/certificates/${encodeURIComponent(name)}/renew?timeout=15s`);
    outcome = { level: 'good', message: `Certificate ${name} was renewed at ${time(now())}.` };
  } catch (error) {
    outcome = isUnknown(error) ? { level: 'warn', message: `The renewal of ${name} was not confirmed by ${time(now())}. The table shows its progress.` } : { level: 'bad', message: error.message };
  }
  context.go({});
}

function left(certificate) {
  const { not_after: end, state: progress } = certificate;
  if (!end) return progress === 'pending' ? state('being ordered', 'warn') : state('missing', 'bad');
  const days = daysUntil(end);
  if (days < 0) return state('expired', 'bad');
  return h('span', { class: 'number' }, state(plural(days, 'day'), endsSoon(certificate) ? 'warn' : 'good'));
}

function problems({ nodes }) {
  const all = Object.entries(nodes).filter(([, node]) => !isUnreported(node));
  const unreported = Object.keys(nodes).filter((name) => isUnreported(nodes[name]));
  const found = all.filter(([, node]) => node.problem);
  if (!found.length) return unreported.length ? ['on every node that responds', h('small', {}, `unknown on ${unreported.join(', ')}`)] : 'on every node';
  const [, { problem }] = found[0];
  // What all nodes say is said once.
  if (found.length === all.length && found.every(([, node]) => node.problem === problem)) return state(problem, 'bad');
  return h('span', { class: 'views' }, found.map(([name, node]) => state(`${name}: ${node.problem}`, 'bad')));
}

function served(certificate) {
  const { error, next_attempt: next, not_after: end, state: progress } = certificate;
  const order = error && [progress === 'failing' ? state(`Order failed: ${error}`, 'bad') : state(error, 'warn'), next && h('small', {}, `next attempt: ${time(next)}`)];
  if (!end && progress === 'pending') return order || NONE;
  return order && !end ? order : h('span', { class: 'views' }, problems(certificate), order);
}

function accountTable(accounts) {
  return table('ACME accounts', [
    { name: 'Account', cell: ({ url }) => breakable(url) },
    { name: 'Email', cell: ({ email }) => email ?? NONE },
    { name: 'CA', wide: true, cell: ({ directory }) => breakable(directory) },
  ], accounts, { key: ({ url, email }) => `${url} ${email}` });
}

function view({ certificates, accounts }, context) {
  const renewal = ({ name, source }) => source === 'acme' &&
    h('button', { type: 'button', 'aria-label': `Renew ${name}`, disabled: outcome?.level === '', onclick: () => renew(name, context) }, 'Renew');
  const mayRenew = context.mayWrite() && certificates.some(({ source }) => source === 'acme');
  const order = (certificate) => (certificate.not_after ? Date.parse(certificate.not_after) : 0);
  const rows = certificates.toSorted((one, other) => order(one) - order(other));
  const listed = table('Certificates', [
    { name: 'Certificate', cell: (certificate) => certificate.name },
    { name: 'Expires in', cell: left },
    { name: 'Expiry date', cell: (certificate) => (certificate.not_after ? day(certificate.not_after) : NONE) },
    { name: 'Domains', cell: (certificate) => certificate.domains.join(', ') || NONE },
    { name: 'Served', cell: served },
    { name: 'Source', wide: true, cell: ({ source, directory }) => [source, directory && h('small', {}, breakable(directory))] },
    ...(mayRenew ? [{ name: 'Actions', cell: renewal }] : []),
  ], rows, { key: (certificate) => certificate.name, empty: 'The configuration has no certificate.' });
  return [h('div', { role: 'status' }, outcome && notice(outcome.level, outcome.message)), listed, ...(accounts.length ? [h('h2', {}, 'ACME accounts'), accountTable(accounts)] : [])];
}

export default { title: 'Certificates', load, view, reset: () => { outcome = null; } };
