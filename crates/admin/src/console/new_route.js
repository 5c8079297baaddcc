// The form for a new route. It adds the route to the editor's draft, where the user reviews and applies the change.

import { get } from './api.js';
import { propose } from './configuration.js';
import { forgetDocument, writtenDocument } from './definitions.js';
import { h } from './dom.js';
import { choice } from './forms.js';
import { addRoute } from './insertion.js';
import { field, link, notice } from './parts.js';

/** The maximum numbers of services to suggest and of policies to offer. */
const SERVICES_MAX = 500;
const POLICIES_MAX = 24;

const PERIODS = [['', 'second'], ['1m', 'minute'], ['1h', 'hour']];

async function load() {
  const routes = await get('/v1/routes');
  const [written, parts] = await Promise.all([writtenDocument(routes), get('/v1/config/parts?stale')]);
  return { routes, written, parts: parts.map(({ name }) => name).filter((name) => name !== 'default') };
}

/** Builds the route, in the document's short forms, from the values of the form. */
function toRoute(form) {
  const value = (name) => form.get(name)?.trim() ?? '';
  const hosts = value('hosts').split(/[\s,]+/).filter(Boolean);
  const prefix = value('prefix') === '/' ? '' : value('prefix');
  const match = { ...hosts.length > 0 && { host: hosts.length > 1 ? hosts : hosts[0] }, ...prefix && { path_prefix: prefix } };
  const policies = [
    ...form.getAll('policy'),
    value('rate') && { rate_limit: { rate: Number(value('rate')), ...value('per') && { per: value('per') }, key: 'client_ip' } },
    prefix && form.has('strip') && { strip_prefix: prefix.replace(/\/$/, '') },
  ].filter(Boolean);
  return {
    name: value('name'),
    ...value('part') && { part: value('part') },
    ...Object.keys(match).length > 0 && { match },
    service: value('service'),
    ...policies.length > 0 && { policies },
  };
}

function textField(label, name, hint, attributes) {
  const input = h('input', { name, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false', 'aria-describedby': `${name}-hint`, ...attributes });
  return h('div', {}, field(label, input), h('small', { id: `${name}-hint` }, hint));
}

const checkbox = (label, name, value) => h('label', { class: 'check' }, h('input', { type: 'checkbox', name, value }), label);

function form({ routes: { routes }, written, parts }, ownPart) {
  // A team may use its own entries and those that other parts share.
  const usable = (section) => Object.entries(section ?? {}).filter(([, entry]) => !ownPart || (entry?.part ?? 'default') === ownPart || entry?.shared).map(([name]) => name);
  const policies = usable(written.policies);
  const checkName = ({ target }) => target.setCustomValidity(routes.some(({ name }) => name === target.value) ? 'A route with this name exists already.' : '');
  const onsubmit = (event) => {
    event.preventDefault();
    const route = toRoute(new FormData(event.target));
    propose(`route ${route.name}`, (text) => addRoute(text, route));
  };
  return h('form', { id: 'new-route', 'data-own': 'yes', onsubmit },
    h('div', { class: 'pair' },
      textField('Name', 'name', 'Letters, digits, hyphens, underscores and dots.', { required: true, pattern: '[A-Za-z0-9][\\w.\\-]*', maxlength: 128, oninput: checkName }),
      !ownPart && parts.length > 0 && choice('Part', 'part', [['', 'default'], ...parts.map((name) => [name, name])])),
    h('fieldset', {}, h('legend', {}, 'Requests'),
      h('div', { class: 'pair' },
        textField('Hosts', 'hosts', `Separate several with commas. ${ownPart ? 'A team’s route needs a host.' : 'Empty means any host.'}`, { required: Boolean(ownPart), placeholder: 'api.example.com' }),
        textField('Path prefix', 'prefix', 'Begins with a slash. Empty means any path.', { pattern: '/.*', placeholder: '/api' })),
      checkbox('Remove the prefix before forwarding', 'strip', 'yes')),
    h('fieldset', {}, h('legend', {}, 'Target'),
      textField('Service or address', 'service', 'The name of a service, or a host and port.', { required: true, list: 'service-names', placeholder: '10.0.0.5:9000' }),
      h('datalist', { id: 'service-names' }, usable(written.services).slice(0, SERVICES_MAX).map((value) => h('option', { value })))),
    h('fieldset', {}, h('legend', {}, 'Policies'),
      h('div', { class: 'pair' },
        textField('Rate limit', 'rate', 'Requests from each client address. Empty means no limit.', { type: 'number', min: 1 }),
        choice('Per', 'per', PERIODS)),
      h('div', { class: 'checks' }, policies.slice(0, POLICIES_MAX).map((name) => checkbox(name, 'policy', name))),
      policies.length > POLICIES_MAX && h('small', {}, 'You can add the other policies in the editor, in the next step.')),
    h('p', { class: 'actions' }, h('button', { class: 'main', type: 'submit' }, 'Review the change'), link('routes', {}, 'Cancel')));
}

function view(data, context) {
  const { role, part } = context.caller();
  if (!context.mayWrite()) return notice('', `You cannot add a route: your role is ${role}. Changes require a token with the write or admin role.`);
  return [
    h('p', { class: 'lead' }, `The route is added to your draft of ${part ? `part ${part}` : 'the configuration'}. Nothing changes until you apply the draft.`),
    !data.routes.listeners?.some(({ protocol }) => protocol === 'http') && notice('warn', 'The configuration has no HTTP listener, so clients cannot reach a route yet.'),
    form(data, part),
  ];
}

export default { title: 'New route', parent: 'routes', once: true, load, view, reset: forgetDocument };
