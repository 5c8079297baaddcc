// Reads the gateway document as data, and finds the written entries behind the names that short forms generate.

import { getText, orNull } from './api.js';
import { readYaml } from './yaml_reader.js';

let cache = null;

/** Returns the written document, without secrets. `routes` is a response of `/v1/routes`, whose version decides whether the cached document is current. */
export async function writtenDocument({ version }) {
  if (cache?.version !== version) {
    const stored = await orNull(getText('/v1/config?stale'));
    cache = { version, written: readYaml(stored?.text ?? '') ?? {} };
  }
  return cache.written;
}

export function forgetDocument() {
  cache = null;
}

/** Returns the name of the written entry to which a name belongs, such as `api` for `api:www.example.com`. */
export const writtenName = (name) => name.split(':')[0];

/** Returns the definition of each policy by name. A policy inside a route is named `ROUTE:KEY`, and a repeated one `ROUTE:KEY:2`. */
export function policyDefinitions(written) {
  const definitions = new Map(Object.entries(written.policies ?? {}));
  for (const route of written.routes ?? []) {
    const counts = new Map();
    for (const policy of route.policies ?? []) {
      if (typeof policy !== 'object' || policy === null) continue;
      const [key] = Object.keys(policy);
      counts.set(key, (counts.get(key) ?? 0) + 1);
      definitions.set([route.name, key, ...counts.get(key) > 1 ? [counts.get(key)] : []].join(':'), policy);
    }
  }
  return definitions;
}

/** Returns the name of the budget that a policy's `rate_limit` uses, or `undefined` if the policy has none. */
export function budgetName(policy, definitions) {
  const limit = definitions.get(policy)?.rate_limit;
  return limit ? limit.budget ?? `${policy}${policy.includes(':') ? '' : ':own'}:rate` : undefined;
}
