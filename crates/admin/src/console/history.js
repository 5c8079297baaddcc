// What changed, when and by whom; and the way back.

import { get, getText, isUnknown, orNull, send, withQuery } from './api.js';
import { changes, diff } from './diff.js';
import { h } from './dom.js';
import { breakable, link, notice, reveal, state } from './parts.js';
import { decisionDetails, openings, verdictState } from './rollouts.js';
import { table } from './table.js';
import { size, time } from './text.js';

/** What became of a rollback: `{level, message, version}`, said while that version is the newest. */
let outcome = null;
/** A rollback whose response was lost: `{to, current, part}`. */
let unknown = null;
let isUnderWay = false;
/** The last diff, which never changes: `{path, part, lines, opens}`. */
let compared = null;
/** What the reader has asked to see, and the version that was current then. */
let asked = null;
let result = null;

/** `to` is the version whose changes are shown; `back` one to go back to, shown against what is current. `part` limits a rollback. */
async function load({ parameters: { to, back, part }, mayWrite }) {
  const versions = await get('/v1/config/versions?stale');
  const current = versions.find((version) => version.current)?.version;
  if (unknown) settle(versions);
  if (outcome?.version < current) outcome = null;
  if (!current) return { versions };
  const shown = back ? { from: current, to: back } : { to: to ?? current };
  const path = withQuery('/v1/config/diff', { ...shown, stale: 'true' });
  const read = async () => (back && part ? partLines(part, shown) : linesOf(await orNull(getText(path))));
  const preview = () => (back && mayWrite() ? openingsOf(Number(back), part) : []);
  const { lines, opens } = compared = compared?.path === path && compared.part === part ? compared : { path, part, lines: await read(), opens: await preview() };
  return { versions, current, lines, opens, part, to: Number(shown.to), isBack: Boolean(back), question: to || back ? `${to} ${back}` : null };
}

/** Returns what a rollback would open. If the dry run fails, the rollback itself reports why. */
async function openingsOf(version, part) {
  const preview = send('POST', '/v1/config/rollback?dry_run', JSON.stringify({ version, part }), { 'content-type': 'application/json' });
  return (await preview.catch(() => ({}))).opens;
}

async function partLines(part, { from, to }) {
  const text = (version) => getText(withQuery(`/v1/config/parts/${encodeURIComponent(part)}`, { version, stale: 'true' }));
  const [current, old] = await Promise.all([from, to].map((version) => orNull(text(version))));
  return old && changes(current?.text ?? '', old.text);
}

function linesOf(unified) {
  // The first two lines name the versions, as the heading does; the third has no gap to tell where the change is at the beginning.
  const lines = unified?.text.trimEnd().split('\n').slice(2);
  if (/^@@ -[01],/.test(lines?.[0])) lines.shift();
  return lines;
}

const rolledBack = (version, to, part) => ({ level: 'good', message: `Version ${version} is active. ${part ? `Its part ${part}` : 'It'} has the content of version ${to}.`, version });

/** Only the version right after the one that was current can be that rollback. */
function settle(versions) {
  const { to, current, part } = unknown;
  const next = versions.findLast(({ version }) => version > current);
  if (!next) {
    outcome = { level: 'warn', message: `The response was lost, and version ${current} is still active. It is safe to retry: the rollback is applied at most once.` };
    return;
  }
  unknown = null;
  const isDone = next.by.endsWith(`rollback${part ? ` of ${part}` : ''} to ${to}`);
  outcome = isDone ? rolledBack(next.version, to, part) : { level: 'bad', message: `Not rolled back: version ${next.version} was applied first.`, version: next.version };
}

async function rollBack(to, current, part, context) {
  isUnderWay = true;
  outcome = unknown = null;
  context.draw();
  try {
    const headers = { 'content-type': 'application/json', 'if-match': `"${current}"` };
    outcome = rolledBack((await send('POST', '/v1/config/rollback', JSON.stringify({ version: to, part }), headers)).version, to, part);
  } catch (error) {
    if (isUnknown(error)) unknown = { to, current, part };
    outcome = unknown ? { level: 'warn', message: 'The response was lost: the rollback may or may not be active. Checking the active version…' } : { level: 'bad', message: error.message };
  }
  isUnderWay = false;
  result = 'outcome';
  if (context.page === 'history') context.go({ to: null, back: null, part: null });
}

function changed({ lines, opens, to, current, part, isBack, question }, context) {
  const isOvertaken = isBack && !isUnderWay && asked?.question === question && asked.current !== current;
  const content = lines?.length ? diff(`changes-${to}-${isBack && current}`, 'Changes', lines) : h('p', { class: 'empty' },
    lines ? 'No visible changes: the versions are identical or differ only in comments and formatting.' : `Version ${to} is no longer stored.`);
  return h('section', { id: 'shown', tabindex: '-1' },
    h('h2', {}, isBack ? `From version ${current} back to ${to}` : `Changes in version ${to}`, isBack && part && h('small', {}, `only part ${part}`)),
    isOvertaken && notice('warn', `Version ${current} was applied while this page was open. A rollback also reverts that version.`),
    openings(opens),
    content,
    // A focused button never comes to mean another change.
    isBack && lines && context.mayWrite() && h('p', { class: 'actions', 'data-key': `${current} ${to}` },
      h('button', { type: 'button', class: 'main', disabled: isUnderWay, onclick: () => rollBack(to, current, part, context) },
        isUnderWay ? 'Rolling back…' : `Roll back to version ${to}`),
      h('span', {}, 'on ', h('strong', {}, context.caller().cluster)),
      h('button', { type: 'button', onclick: () => context.go({ back: null, part: null }) }, 'Cancel')));
}

function decisions(rows) {
  return rows.length > 0 && [
    h('h2', {}, 'Decisions'),
    table('Decisions', [
      { name: 'Time', cell: ({ at }) => h('time', { datetime: at }, time(at)) },
      { name: 'Decision', cell: verdictState },
      { name: 'Reason', cell: decisionDetails },
    ], rows, { key: ({ at, version, route }) => `${at} ${version} ${route}` }),
  ];
}

function view(data, context) {
  const { versions } = data;
  // The address stays the same for what is shown already, so nothing else would take the reader there.
  const own = (parameters, text) => Object.assign(link('history', parameters, text), { onclick: () => setTimeout(reveal, 0, 'shown') });
  const back = ({ version, current }) => versions.length > 1 && h('span', { class: 'links' },
    !current && h('span', { 'data-key': 'back' }, own({ back: version, part: context.caller().part }, 'Roll back…')),
    version !== versions.at(-1).version && h('span', { 'data-key': 'undo' }, link('configuration', { undo: version }, `Undo only version ${version}…`)));
  return [
    h('div', { role: 'status', id: 'outcome', tabindex: '-1' }, outcome && notice(outcome.level, outcome.message)),
    data.current && changed(data, context),
    h('h2', {}, 'Versions'),
    table('Versions', [
      { name: 'Version', cell: (version) => [String(version.version), version.current && state('current', 'good')] },
      { name: 'Time', cell: (version) => h('time', { datetime: version.at }, time(version.at)) },
      { name: 'Author', cell: (version) => version.by },
      ...(versions.some(({ message }) => message) ? [{ name: 'Message', cell: ({ message }) => breakable(message ?? '') }] : []),
      { name: 'Size', number: true, wide: true, cell: (version) => size(version.size) },
      { name: 'Changes', cell: ({ version }) => own({ to: version }, 'Show') },
      ...(context.mayWrite() ? [{ name: 'Actions', cell: back }] : []),
    ], versions, { key: (version) => version.version, empty: 'There is no configuration yet.' }),
    decisions(versions.flatMap((version) => version.decisions ?? [])),
  ];
}

function drawn({ question, current }) {
  if (question !== asked?.question) {
    asked = { question, current };
    if (question) result = 'shown';
  }
  if (result) reveal(result);
  result = null;
}

function reset() {
  compared = null;
  if (!unknown) outcome = null;
}

export default { title: 'History', load, view, drawn, reset };
