// Errors after a change, versions on trial, canaries and the impact preview, as several pages show them.

import { actionButton } from './actions.js';
import { get } from './api.js';
import { h } from './dom.js';
import { address, link, notice, state } from './parts.js';
import { count, span } from './text.js';

const CANARY_LEVELS = { promoted: 'good', failed: 'bad', aborted: 'warn' };
const VERDICT_LEVELS = { ...CANARY_LEVELS, accepted: 'good', reverted: 'bad', revert_failed: 'bad' };
const LISTED_MAX = 5;

export const rollouts = () => get('/v1/rollouts?stale');
export const canaries = () => get('/v1/canaries?stale');

/** Renders the names that a node's message has in backticks as code. */
const withCode = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', {}, part) : part));

function banner(level, key, title, details, action) {
  return h('div', { class: `notice banner ${level}`, 'data-key': key },
    h('div', {}, h('strong', {}, title), details.filter(Boolean).map((detail) => h('p', {}, detail))), action);
}

/** Returns one banner for each version after which errors jumped. */
export function regressionBanners(regressions, context) {
  return [...new Set(regressions.map(({ version }) => version))].map((version) => {
    const own = regressions.filter((regression) => regression.version === version);
    const details = own.slice(0, LISTED_MAX).map(({ route, reason }) => h('a', { href: address('routes', { name: route }) }, withCode(reason)));
    const rollBack = () => { location.hash = address('history', { back: own[0].previous, part: own[0].part }); };
    return banner('bad', `regression ${version}`, `Errors jumped after version ${version}`,
      [...details, own.length > LISTED_MAX && `and ${own.length - LISTED_MAX} more routes`],
      context.mayWrite() && h('button', { type: 'button', class: 'main', onclick: rollBack }, 'Roll back…'));
  });
}

export function trialBanners(trials, context) {
  return trials.map(({ version, confirm_left_ms: confirm, watch_left_ms: watch, reverting, comparison }) =>
    banner('warn', `trial ${version}`, `Version ${version} is ${reverting ? 'being reverted' : 'on trial'}`, [
      confirm > 0 && `It is reverted unless it is confirmed within ${span(confirm)}.`,
      watch > 0 && `It is reverted if errors rise within ${span(watch)}. ${comparison}`,
    ], !reverting && actionButton('Confirm', 'POST', `/v1/config/confirm?version=${version}`, context)));
}

export function canaryState(canary) {
  return state(canary.state === 'running' ? `canary at ${canary.percent}\u00a0%` : `canary ${canary.state}`, CANARY_LEVELS[canary.state]);
}

export function canaryProgress(canary, context) {
  const action = (label) => actionButton(label, 'POST', `/v1/canaries/${encodeURIComponent(canary.route)}/${label.toLowerCase()}`, context);
  const step = (percent) => h('li', { class: percent <= canary.percent && 'reached', 'aria-current': percent === canary.percent && 'step' }, `${percent}\u00a0%`);
  return [
    h('h2', {}, 'Canary', h('small', {}, `${canary.last_good_release ?? canary.stable_service} → ${canary.service}`)),
    h('ol', { class: 'progress', 'aria-label': 'Steps of the canary' }, [...canary.steps, 100].map(step)),
    h('p', { class: 'hint' }, canaryState(canary), ' · ', withCode(canary.reason)),
    h('p', { class: 'actions' }, canary.state !== 'promoted' && action('Promote'), action(['running', 'promoted'].includes(canary.state) ? 'Abort' : 'Retry')),
  ];
}

export const verdictState = ({ verdict }) => state(verdict.replace('_', ' '), VERDICT_LEVELS[verdict]);

export function decisionDetails({ version, route, secret, reason }) {
  if (secret) return [link('secrets', {}, `Rotation of ${secret}`), ': ', withCode(reason)];
  return [route ? link('routes', { name: route }, `Canary of ${route}`) : link('history', { to: version }, `Version ${version}`), ': ', withCode(reason)];
}

/** Renders the `opens` of a dry run. */
export function openings(opens = []) {
  return opens.length > 0 && h('div', { id: 'opens' },
    opens.slice(0, LISTED_MAX).map(({ summary }) => notice('bad', ['This opens access: ', ...withCode(summary), '.'])),
    opens.length > LISTED_MAX && h('p', { class: 'hint' }, `There are ${opens.length - LISTED_MAX} more openings.`));
}

/** Renders the `impact` of a dry run. */
export function impactPreview({ sampled, changed, untested_routes: untested, missing }) {
  const level = ({ from, to }) => (from.route && (!to.route || (from.authenticated && !to.authenticated)) ? 'bad' : 'warn');
  return sampled > 0 && h('div', { id: 'impact' },
    changed.slice(0, LISTED_MAX).map((change) => notice(level(change), withCode(change.summary))),
    h('p', { class: 'hint' },
      changed.length > LISTED_MAX && `There are ${changed.length - LISTED_MAX} more differences. `,
      changed.length ? `Based on ${count(sampled)} sampled requests.` : `None of ${count(sampled)} sampled requests would change its route or service. Weights are not previewed.`,
      untested.length > 0 && ` This assumes that no request meets the new conditions of ${untested.join(', ')}.`,
      missing.length > 0 && ` The requests of ${missing.join(', ')} are missing.`));
}
