// The files and JWKS URLs that nodes could not reload.

import { h } from './dom.js';
import { state } from './parts.js';
import { ago } from './text.js';

/** Returns the reload problems in a response of `/v1/config/status`, each with a `level` and a `text`. Equal problems of several nodes become one. */
export function reloadNotices({ nodes }) {
  const groups = new Map();
  for (const [node, { reload_problems: problems = [] }] of Object.entries(nodes)) {
    for (const report of problems) {
      const key = JSON.stringify([report.source, report.problem, report.keeps_previous]);
      if (!groups.has(key)) groups.set(key, { ...report, names: [] });
      groups.get(key).names.push(node);
    }
  }
  return [...groups.values()].map((group) => {
    const where = `${group.names.length > 1 ? 'nodes' : 'node'} ${group.names.join(', ')}`;
    if (group.keeps_previous) return { ...group, level: 'bad', text: `Reloading ${group.source} failed on ${where}, so the previous content stays in use` };
    return { ...group, level: 'warn', text: `Unusable entries of ${group.source} are skipped on ${where}` };
  });
}

export function reloadProblems(status) {
  const notices = reloadNotices(status);
  return notices.length > 0 && h('ul', { class: 'nodes', 'aria-label': 'Reload problems' }, notices.map(({ level, text, problem, since }) =>
    h('li', {}, state(text, level), h('small', {}, `${problem}. First seen ${ago(since)}.`))));
}
