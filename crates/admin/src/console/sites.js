// The published sites, each with its current version and the routes that serve it, and the versions of one site.

import { all, get, getEvery } from './api.js';
import { h } from './dom.js';
import { change, clearResult, resultNotice } from './forms.js';
import { link, state } from './parts.js';
import { table } from './table.js';
import { NONE, ago, count, size } from './text.js';

const load = () => all({ sites: get('/v1/sites?stale'), document: getEvery(5, '/v1/routes') });

/** Returns a cell that shows a property of the current version, which a new site lacks. */
const ofCurrent = (show) => ({ version, versions }) => {
  const current = versions.find((stored) => stored.version === version);
  return current ? show(current) : NONE;
};

function versionList(site, context) {
  const rollBack = (version) => confirm(`Serve version ${version} of ${site.name} on all nodes?`)
    && change(context, ['POST', `/v1/sites/${encodeURIComponent(site.name)}/rollback?version=${version}&timeout=15s`], () => `The site ${site.name} serves version ${version}.`);
  const status = ({ version, lost }) => {
    if (version === site.version) return state('current', 'good');
    if (lost) return state('lost', 'warn');
    return context.mayWrite() ? h('button', { class: 'line', type: 'button', onclick: () => rollBack(version) }, `Roll back to ${version}`) : 'stored';
  };
  return [
    h('p', { class: 'hint' }, link('sites', {}, 'All sites')),
    h('h2', {}, site.name),
    table('Versions', [
      { name: 'Version', cell: ({ version }) => String(version) },
      { name: 'Files', cell: ({ files }) => count(files) },
      { name: 'Size', cell: (version) => size(version.size) },
      { name: 'Published', cell: ({ at, by }) => [ago(at), h('small', {}, by)] },
      { name: 'State', cell: status },
    ], site.versions, { key: ({ version }) => version, empty: 'The first publication has not finished.' }),
  ];
}

function view(data, context) {
  const site = data.sites.find(({ name }) => name === context.parameters.name);
  return [resultNotice(), site ? versionList(site, context) : siteList(data)];
}

function siteList({ sites, document: { routes } }) {
  const servedBy = (site) => routes.filter(({ files }) => files === `site ${site.name}`)
    .map(({ name }, index) => [index > 0 && ', ', link('routes', { filter: name }, name)]);
  return [table('Sites', [
    { name: 'Site', cell: ({ name, part }) => [link('sites', { name }, name), h('small', {}, `part ${part}`)] },
    { name: 'Version', cell: ofCurrent(({ version }) => String(version)) },
    { name: 'Files', cell: ofCurrent(({ files }) => count(files)) },
    { name: 'Size', cell: ofCurrent((current) => size(current.size)) },
    { name: 'Published', cell: ofCurrent(({ at, by }) => [ago(at), h('small', {}, by)]) },
    { name: 'Routes', cell: servedBy },
  ], sites, { key: (site) => site.name, empty: 'No site is published. To publish one, run: gogate site publish DIR --name NAME' })];
}

export default { title: 'Sites', load, view, reset: clearResult };
