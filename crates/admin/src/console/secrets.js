// The secrets that the cluster stores, and where the configuration uses them. The API never returns their values.

import { get } from './api.js';
import { h } from './dom.js';
import { breakable } from './parts.js';
import { table } from './table.js';
import { NONE, time } from './text.js';

const load = async () => ({ secrets: await get('/v1/secrets?stale') });

function view({ secrets }) {
  return [table('Secrets', [
    { name: 'Secret', cell: (secret) => breakable(secret.name) },
    { name: 'Version', number: true, cell: (secret) => String(secret.version) },
    { name: 'Updated', cell: (secret) => h('time', { datetime: secret.updated_at }, time(secret.updated_at)) },
    { name: 'Author', wide: true, cell: (secret) => secret.by },
    { name: 'Part', wide: true, cell: (secret) => secret.part ?? NONE },
    { name: 'Used by', cell: (secret) => breakable(secret.used_by.join(', ')) || 'not used' },
  ], secrets, { key: (secret) => secret.name, empty: 'The cluster stores no secret. Add one with: gogate secret set NAME' })];
}

export default { title: 'Secrets', load, view };
