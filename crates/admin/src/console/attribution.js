// Attributes failed requests to the step of their route that refused or failed them.
//
// A failed request has a reason, but does not name a policy. If several steps of a route can produce the reason, all of them are marked as uncertain.

import { budgetName } from './definitions.js';
import { h } from './dom.js';
import { address, state } from './parts.js';
import { ago, now } from './text.js';

/** How long a failed request marks its step. */
const RECENT_MS = 60_000;

const CONSUMER_KINDS = ['api_key', 'jwt', 'any_of'];
const AUTHENTICATION_KINDS = [...CONSUMER_KINDS, 'basic_auth', 'oidc'];
const EXTENSION_KINDS = ['ext_authz', 'ext_proc', 'any_of'];

/** The kinds of policy steps that can produce each reason. */
const KINDS_BY_REASON = new Map(Object.entries({
  unauthorized: AUTHENTICATION_KINDS,
  insufficient_scope: ['jwt', 'any_of'],
  login_required: ['oidc', 'any_of'],
  login_failed: ['oidc', 'any_of'],
  auth_denied: ['oidc', 'forward_auth', 'ext_authz', 'any_of'],
  auth_unavailable: ['jwt', 'oidc', 'forward_auth', 'any_of'],
  auth_overload: ['basic_auth', 'any_of'],
  consumer_denied: CONSUMER_KINDS,
  model_not_allowed: CONSUMER_KINDS,
  token_quota_exceeded: CONSUMER_KINDS,
  token_rate_limited: CONSUMER_KINDS,
  // The plan of a consumer also has a rate and a quota.
  rate_limited: ['rate_limit', ...CONSUMER_KINDS],
  ip_denied: ['ip_allow', 'ip_deny'],
  origin_denied: ['cors'],
  max_in_flight: ['max_in_flight'],
  body_too_large: ['body_limit', 'buffer'],
  spool_full: ['buffer'],
  extension_unavailable: EXTENSION_KINDS,
  extension_timeout: EXTENSION_KINDS,
  extension_invalid: EXTENSION_KINDS,
  extension_aborted: ['ext_proc'],
  request_encoded: ['ext_proc'],
  response_encoded: ['ext_proc'],
  response_too_large: ['ext_proc'],
}));

/** The reasons that concern a route's service or files, even if the request has no endpoint. */
const TARGET_REASONS = /^(upstream_|connect_|tls_|queue_|dns_error|no_endpoint|no_healthy_endpoint|breaker_open|pool_overload|no_local_port|no_file|files_unavailable)/;

export const recentFailures = ({ failures }) => failures.filter(({ at }) => now() - Date.parse(at) < RECENT_MS);

export const isTargetFailure = ({ reason, endpoint }) => Boolean(endpoint) || TARGET_REASONS.test(reason);

/** Returns the steps of `route` that may have produced `failure`. `budgets` are the statistics of the budgets by name. */
export function suspectSteps(failure, route, definitions, budgets) {
  const kinds = KINDS_BY_REASON.get(failure.reason) ?? [];
  const steps = (route.steps ?? []).filter(({ kind }) => kinds.includes(kind));
  if (failure.reason !== 'rate_limited') return steps;
  const isRefusing = (budget) => budget?.refused_rate > 0 || (budget?.top_keys.length > 0 && !budget.tolerated);
  const refusing = steps.filter(({ kind, policy }) => kind === 'rate_limit' && isRefusing(budgets.get(budgetName(policy, definitions))));
  return refusing.length > 0 ? refusing : steps;
}

/** Returns `bad` if one of the requests failed, `warn` if they were only refused, and an empty string if there are none. */
export function failureLevel(failures) {
  if (failures.length === 0) return '';
  return failures.some(({ status }) => status >= 500) ? 'bad' : 'warn';
}

/** Renders one link for each status and reason among `failures`, which are sorted newest first. */
export function failureMarks(failures) {
  const newest = new Map();
  for (const failure of failures) {
    const key = `${failure.status} ${failure.reason}`;
    if (!newest.has(key)) newest.set(key, failure);
  }
  return [...newest].map(([key, failure]) => h('div', { class: 'mark', 'data-key': key },
    h('a', { href: address('failures', { route: failure.route, reason: failure.reason }) }, state(key.replaceAll('_', ' '), failureLevel([failure]))),
    h('small', {}, ago(failure.at), failure.isUncertain && ', possibly at another step')));
}
