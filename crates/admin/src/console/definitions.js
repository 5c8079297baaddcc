// Reads the gateway document as data, and finds the written entries behind the names that short forms generate.

import { getText, orNull } from './api.js';
import { readYaml } from './yaml_reader.js';

/** Maximum length of a setting within the generated name of a budget, as in `short_forms/entry.rs`. */
const SETTING_LENGTH_MAX = 40;

/** The name of the budget for each definition of a policy inside a route. */
const generatedBudgets = new WeakMap();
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
    const numbered = (name) => {
      counts.set(name, (counts.get(name) ?? 0) + 1);
      return counts.get(name) > 1 ? `${name}:${counts.get(name)}` : name;
    };
    // A YAML alias can put one object into several routes, each of which has its own budget.
    const own = (route.policies ?? []).filter((policy) => typeof policy === 'object' && policy !== null).map((policy) => ({ ...policy }));
    for (const policy of own) definitions.set(numbered(`${route.name}:${Object.keys(policy)[0]}`), policy);
    const limits = own.filter(({ rate_limit: limit }) => limit && !limit.budget);
    const rank = ({ rate_limit: { enforce, scope } }) => 2 * (String(enforce) === 'false') + (scope === 'node');
    for (const policy of limits.sort((one, other) => rank(one) - rank(other))) {
      const { key, per } = policy.rate_limit;
      const settings = [key ?? 'global', per ?? '1s'].map((text) => String(text).replace(/\W/gu, '-').slice(0, SETTING_LENGTH_MAX));
      generatedBudgets.set(policy, numbered([route.name, 'rate', ...settings].join(':')));
    }
  }
  return definitions;
}

/** Returns the name of the budget that a policy's `rate_limit` uses, or `undefined` if the policy has none. */
export function budgetName(policy, definitions) {
  const definition = definitions.get(policy);
  return definition?.rate_limit ? definition.rate_limit.budget ?? generatedBudgets.get(definition) ?? `${policy}:own:rate` : undefined;
}
