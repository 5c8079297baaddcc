// The form that removes responses from the cache of all nodes.

import { h } from './dom.js';
import { change, choice, form, input } from './forms.js';

const KINDS = [['url', 'One URL'], ['prefix', 'URLs that begin with'], ['tag', 'A tag'], ['all', 'Everything']];

export function purgeSection(context) {
  const purge = ({ kind, value = '' }) => {
    if (kind === 'all' && !confirm('Remove all cached responses? The services then receive every request until the cache has filled again.')) return;
    change(context, ['POST', '/v1/cache/purge', { [kind]: kind === 'all' || value }], () => 'Purged the cache.');
  };
  const fields = [choice('Responses', 'kind', KINDS), input('URL or tag', 'value', { placeholder: 'https://example.com/blog/' })];
  return [h('h2', {}, 'Purge the cache'), form('purge', fields, 'Purge', purge)];
}
