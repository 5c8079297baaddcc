// Where would this request go, and why not elsewhere?

import { get, withQuery } from './api.js';
import { h } from './dom.js';
import { field, link, notice } from './parts.js';
import { table } from './table.js';
import { NONE } from './text.js';

const METHODS = ['GET', 'POST', 'PUT', 'PATCH', 'DELETE', 'HEAD', 'OPTIONS'];

async function load({ parameters: { method, url, headers } }) {
  if (!url) return {};
  const header = (headers ?? '').split('\n').map((line) => line.trim()).filter(Boolean);
  try {
    return { explanation: await get(withQuery('/v1/explain', { method, url, header })) };
  } catch (error) {
    // The form stays, and the last result does not.
    if ([400, 404, 409, 422].includes(error.status)) return { refusal: error.message };
    throw error;
  }
}

function form({ parameters, go }) {
  const onsubmit = (event) => {
    event.preventDefault();
    const value = (id) => document.getElementById(id).value;
    go({ method: value('method'), url: value('url').trim(), headers: value('headers') });
  };
  return h('form', { class: 'explain', onsubmit },
    field('Method', h('select', { id: 'method', 'data-own': 'yes' }, METHODS.map((method) => h('option', { selected: method === parameters.method }, method)))),
    field('URL', h('input', { id: 'url', type: 'text', inputmode: 'url', required: true, placeholder: 'http://api.example.com/v1/orders', 'data-own': 'yes', value: parameters.url ?? '' })),
    field('Headers, one per line', h('textarea', { id: 'headers', rows: 3, placeholder: 'Accept: application/json', 'data-own': 'yes', value: parameters.headers ?? '' })),
    h('button', { class: 'main', type: 'submit' }, 'Explain'));
}

/** A policy with where it comes from, and what it is made of. */
function policy(name, { listener_policies: ofListener, steps }) {
  const members = steps?.find((step) => step.policy === name && step.members)?.members;
  const notes = [ofListener?.includes(name) && 'from the listener', members && `any of ${members.join(', ')}`].filter(Boolean);
  return notes.length ? `${name} (${notes.join('; ')})` : name;
}

function result(explanation) {
  const { listener, route, service, split, path, policies, without, response, rejected } = explanation;
  const steps = [
    ['Listener', listener],
    ['Route', route],
    ['Policies', policies?.map((name) => policy(name, explanation)).join(', then ')],
    ['Skipped policies', without?.length > 0 && `${without.join(', ')} (from the listener)`],
    ['Service', service ? link('services', { service }, service) : split?.map((part) => `${part.service} ${part.percent}%`).join(', ')],
    ['Path', path],
    ['Response', response && `${response.status} by the gateway itself${response.detail ? `: ${response.detail}` : ''}`],
  ].filter(([, value]) => value);
  return [
    h('dl', { class: 'steps' }, steps.map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value)))),
    h('h2', {}, 'Routes not selected'),
    table('Routes not selected', [
      { name: 'Route', cell: (other) => other.route || NONE },
      { name: 'Reason', cell: (other) => other.because },
    ], rejected ?? [], { key: (other) => other.route, empty: 'No other route is a close match.' }),
  ];
}

function view({ explanation, refusal }, context) {
  return [
    form(context),
    h('div', { role: 'status' }, refusal && notice('bad', refusal), explanation && result(explanation)),
    !context.parameters.url && notice('', 'Enter a request URL to see which route, policies and service handle it in the active configuration.'),
  ];
}

export default { title: 'Explain', once: true, load, view };
