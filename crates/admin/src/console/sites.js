// The published sites, each with its current version and the routes that serve it.

import { all, get, getEvery } from './api.js';
import { h } from './dom.js';
import { link } from './parts.js';
import { table } from './table.js';
import { NONE, ago, count, size } from './text.js';

const load = () => all({ sites: get('/v1/sites?stale'), document: getEvery(5, '/v1/routes') });

/** Returns a cell that shows a property of the current version, which a new site lacks. */
const ofCurrent = (show) => ({ version, versions }) => {
  const current = versions.find((stored) => stored.version === version);
  return current ? show(current) : NONE;
};

function view({ sites, document: { routes } }) {
  const servedBy = (site) => routes.filter(({ files }) => files === `site ${site.name}`)
    .map(({ name }, index) => [index > 0 && ', ', link('routes', { filter: name }, name)]);
  return [table('Sites', [
    { name: 'Site', cell: ({ name, part }) => [name, h('small', {}, `part ${part}`)] },
    { name: 'Version', cell: ofCurrent(({ version }) => String(version)) },
    { name: 'Files', cell: ofCurrent(({ files }) => count(files)) },
    { name: 'Size', cell: ofCurrent((current) => size(current.size)) },
    { name: 'Published', cell: ofCurrent(({ at, by }) => [ago(at), h('small', {}, by)]) },
    { name: 'Routes', cell: servedBy },
  ], sites, { key: (site) => site.name, empty: 'No site is published. To publish one, run: gogate site publish DIR --name NAME' })];
}

export default { title: 'Sites', load, view };
