// The gateway document: read it, change it, see what that does, apply it.
//
// Invariants: what is applied was seen as a diff against the version that it replaces, and the node refuses it if another one came
// in between; what somebody is typing is never replaced by what came from the node; a change whose response was lost is neither called
// done nor failed until it was compared with what runs.

import { Lost, get, getText, isUnknown, orNull, send } from './api.js';
import { applyOptions, applyQuery, finishApply } from './apply_options.js';
import { merge } from './compare.js';
import { changes, diff } from './diff.js';
import { h } from './dom.js';
import { draft } from './draft.js';
import { editor, fill, jump } from './editor.js';
import { merged, overlap } from './overlaps.js';
import { notice, reveal, state } from './parts.js';
import { reloadProblems } from './reloads.js';
import { impactPreview, openings, rollouts, trialBanners } from './rollouts.js';

/** After the last key, until the text is checked. */
const CHECK_AFTER_MS = 400;
const PROBLEMS_MAX = 50;
const CHECKING = { level: '', message: 'Checking…', isOpen: true };

/** The current version, `{text, version}`; null: it has to be read. */
let newest = null;
/** What the nodes say of the draft: `{level, message, problems, isValid, impact, opens}`. With `isOpen` they are asked again. */
let verdict = null;
/** What was done last, `{level, message, version}`: it is said while that version is the newest and nothing is typed. */
let outcome = null;
/** A merge that waits for decisions: `{parts, names, base, message}`. */
let merging = null;
/** The diff that is shown, and what it was made of. */
let compared = { lines: [] };
/** The element to bring into view. */
let result = null;
let isApplying = false;
let isChecking = false;
let timer = 0;
/** The part that the caller is limited to, which is then edited in place of the whole document. */
let part;
/** The version of the whole document when `newest` was read. A part's own version is that of its last change. */
let readAt = null;
/** A change that another page has requested for the draft: `{subject, change}`. */
let proposal = null;

const isStale = () => newest != null && (newest.version !== draft.base.version || newest.text !== draft.base.text);
const resource = () => (part ? `/v1/config/parts/${encodeURIComponent(part)}` : '/v1/config');
const textOf = (version) => getText(`${resource()}?stale&version=${version}`);

function put(query, text, version) {
  return send('PUT', resource() + query, text, { 'content-type': 'application/yaml', ...(version != null && { 'if-match': `"${version}"` }) });
}

async function load(context) {
  const [status, { trials }] = await Promise.all([get('/v1/config/status?stale'), rollouts()]);
  if (part !== context.caller().part) [part, newest] = [context.caller().part, null];
  if (!newest || status.version !== (part ? readAt : newest.version)) {
    newest = await orNull(getText(`${resource()}?stale`)) ?? { text: '', version: 0 };
    readAt = status.version;
    if (draft.isChanged()) verdict = CHECKING;
  }
  if (outcome?.version < newest.version) outcome = null;
  if (isApplying) return { status, trials };
  if (isStale() && !draft.isChanged() && !merging) draft.change({ base: newest, text: newest.text, sent: null });
  if (context.parameters.undo && context.mayWrite()) await undo(Number(context.parameters.undo), context);
  if (proposal) takeProposal(context);
  if (verdict?.isOpen && !timer) check(context);
  return { status, trials };
}

function reset() {
  newest = outcome = null;
}

// === Changing it ===

function edit(parts, context) {
  draft.change(parts);
  merging = outcome = null;
  verdict = draft.isChanged() ? CHECKING : null;
  clearTimeout(timer);
  timer = setTimeout(() => { timer = 0; check(context); }, CHECK_AFTER_MS);
  context.draw();
}

/** Opens the editor, and replaces the draft's text with `change(text)`, unless that returns null. `subject` names what the change adds. */
export function propose(subject, change) {
  proposal = { subject, change };
  location.hash = '#/configuration';
}

function takeProposal(context) {
  const { subject, change } = proposal;
  proposal = null;
  const text = change(draft.text);
  if (text == null) {
    outcome = { level: 'bad', message: `Could not add ${subject}, because the structure of the text was not recognized. Add it in the editor.` };
  } else {
    edit({ text }, context);
    outcome = { level: '', message: `Your draft adds ${subject}. It has not been applied yet.`, version: newest.version };
    compare();
  }
  result = text == null ? 'verdict' : 'review';
}

/** One at a time: a check that is left out here is made after the next `load`. */
async function check(context) {
  if (isChecking || isApplying || !draft.isChanged() || !context.mayWrite()) return;
  isChecking = true;
  const [{ text, base }, against] = [draft, newest];
  let found;
  try {
    found = await judge();
  } catch (error) {
    found = refusal(error);
  }
  isChecking = false;
  if (text === draft.text && base === draft.base && against === newest && !isApplying) verdict = found;
  else if (!timer) check(context);
  context.draw();
}

async function judge() {
  const { text, base, sent } = draft;
  if (sent != null && await isActive(sent)) return null;
  if (isStale()) return null;
  const { nodes, impact, opens } = await put('?dry_run', text, base.version);
  const valid = `Valid: every node can run it${except(nodes, 'ready')}.`;
  if (sent == null) return { level: 'good', message: valid, isValid: true, impact, opens };
  return { level: 'warn', message: `The response was lost, and version ${base.version} is still active. It is safe to retry: the change is applied at most once. ${valid}`, isValid: true, impact, opens };
}

/** Whether the cluster runs this text. The nodes compare, because secrets are not shown here. */
async function isActive(sent) {
  if (!isStale()) return false;
  const { changed, version } = await put('?dry_run', sent).catch((error) => {
    if (error.status === 409 || error.status === 422) return { changed: true };
    throw error;
  });
  if (!changed) await applied(version, `The response was lost, but your change is active as version ${version}.`);
  return !changed;
}

/** Goes on from the version that `draft.sent` has become, with whatever was typed since. */
async function applied(version, message) {
  const base = await textOf(version);
  if (newest?.version <= version) newest = base;
  // Secrets are shown as marks from now on, too.
  draft.change({ base, text: draft.text === draft.sent ? base.text : draft.text, sent: null });
  verdict = draft.isChanged() ? CHECKING : null;
  outcome = { level: 'good', message, version };
}

async function apply(context) {
  const earlier = draft.sent;
  draft.change({ sent: draft.text });
  isApplying = true;
  outcome = null;
  context.draw();
  let done;
  try {
    done = await put(applyQuery(), draft.sent, draft.base.version);
    await applied(done.version, `Version ${done.version} is active on all nodes${except(done.nodes, 'active')}.${finishApply()}`);
  } catch (error) {
    const isRefused = !done && !isUnknown(error);
    if (isRefused) draft.change({ sent: earlier });
    verdict = isRefused ? { ...refusal(error), isOpen: error.status === 412 } : refusal(new Lost());
  }
  isApplying = false;
  result = 'verdict';
  context.draw();
}

/** Nodes that said something else, most often nothing. */
function except(nodes, expected) {
  const others = Object.entries(nodes ?? {}).filter(([, said]) => said !== expected);
  return others.length ? `, except ${others.map(([name, said]) => `${name} (${said})`).join(', ')}` : '';
}

function refusal(error) {
  // The next `load` finds the newer version.
  if (error.status === 412) return CHECKING;
  const isOpen = error instanceof Lost || error.status === 429 || error.status >= 500;
  if (isOpen && draft.sent != null) return { level: 'warn', message: 'The response was lost: your change may or may not be active. Checking the active version…', isOpen };
  if (error instanceof Lost) return { level: 'warn', message: 'Not checked yet: there is no connection. Your text is kept.', isOpen };
  return { level: 'bad', message: error.message, problems: error.problems, isOpen };
}

// === Merging ===

function mergeIntoNewest(context) {
  const { version } = newest;
  const parts = merge(draft.base.text, draft.text, newest.text);
  const message = (text) => (text === newest?.text ? `Version ${version} has all your changes.` : `Merged: your draft now includes the changes from version ${version}.`);
  merging = { parts, names: { mine: 'Mine', theirs: `Version ${version}` }, base: newest, message };
  decided(context);
}

/** Takes what one version changed out of the text, and leaves what came later. */
async function undo(version, context) {
  const versions = await get('/v1/config/versions?stale');
  const before = versions.find((own) => own.version < version);
  const texts = before && await orNull(Promise.all([textOf(version), textOf(before.version)]));
  if (Number(context.parameters.undo) !== version) return;
  context.go({ undo: null });
  if (!texts) {
    outcome = { level: 'bad', message: `Version ${version} cannot be undone: it or the previous version is no longer stored${part ? `, or has no part ${part}` : ''}.` };
    return;
  }
  if (part && texts[0].version !== version) {
    outcome = { level: 'bad', message: `Version ${version} did not change part ${part}, so your token cannot undo it.` };
    return;
  }
  const { text: had } = draft;
  const secrets = texts[0].text.includes('***') ? ' Secrets are unchanged; only a rollback restores earlier secrets.' : '';
  const message = (text) => (text === had ? `The changes from version ${version} are already undone.` : `Your draft reverts version ${version}. It has not been applied yet.`) + secrets;
  merging = { parts: merge(texts[0].text, texts[1].text, had), names: { mine: `Version ${before.version}`, theirs: 'The current text' }, base: draft.base, message };
  decided(context);
}

/** The draft changes only when nothing is left to decide. */
function decided(context) {
  const { parts, base, message } = merging;
  const text = merged(parts);
  if (text != null) {
    edit({ base, text, sent: null }, context);
    outcome = { level: '', message: message(text), version: base.version };
    compare();
  }
  result = merging ? 'overlap' : draft.isChanged() ? 'review' : 'verdict';
  context.draw();
}

// === View ===

function compare() {
  const { base, text } = draft;
  if (compared.base !== base || compared.text !== text) compared = { base, text, lines: changes(base.text, text) };
}

function problem({ line, path, problem, suggestion }) {
  return h('li', {},
    line > 0 && h('button', { type: 'button', class: 'line', onclick: () => jump(line) }, `Line ${line}`),
    path && h('code', {}, path), path && ': ', problem, suggestion && h('small', {}, suggestion));
}

function judged(context) {
  if (!draft.isChanged() || merging || !context.mayWrite()) return null;
  // While it is open whether the newer version is one's own, there is nothing to merge.
  if (isStale() && !isApplying && !(draft.sent != null && verdict?.isOpen)) {
    return [
      notice('warn', `Version ${newest.version} was applied since you started editing. Merge your changes into it, then review the result before applying.`),
      h('p', { class: 'actions' }, h('button', { type: 'button', class: 'main', onclick: () => mergeIntoNewest(context) }, `Merge into version ${newest.version}`)),
    ];
  }
  const problems = verdict?.problems ?? [];
  return verdict && [
    openings(verdict.opens),
    verdict.impact && impactPreview(verdict.impact),
    notice(verdict.level, verdict.message),
    problems.length > 0 && h('ul', { class: 'problems' }, problems.slice(0, PROBLEMS_MAX).map(problem),
      problems.length > PROBLEMS_MAX && h('li', {}, `and ${problems.length - PROBLEMS_MAX} more`)),
  ];
}

function review(context) {
  if (merging) return overlap(merging, () => decided(context), () => { merging = null; context.draw(); });
  if (!draft.isChanged()) return null;
  // Not after each key. Apply waits for the check, which comes later still.
  if (!timer) compare();
  const mayApply = verdict?.isValid && newest && !isStale() && !isApplying && context.mayWrite();
  const discard = () => edit({ base: newest ?? draft.base, text: (newest ?? draft.base).text, sent: null }, context);
  return h('section', { id: 'review', tabindex: '-1' },
    h('h2', {}, 'Your changes', draft.base.version > 0 && h('small', {}, `to version ${draft.base.version}`)),
    diff('changes', 'Your changes', compared.lines),
    context.mayWrite() && applyOptions(draft.base.version > 0),
    h('p', { class: 'actions' },
      h('button', { type: 'button', class: 'main', disabled: !mayApply, onclick: () => apply(context) }, isApplying ? 'Applying…' : 'Apply to all nodes'),
      h('span', {}, 'of ', h('strong', {}, context.caller().cluster)),
      h('button', { type: 'button', disabled: isApplying, onclick: discard }, 'Discard')));
}

function nodes({ nodes }) {
  const level = { active: 'good', pending: 'warn', unknown: 'warn' };
  return h('ul', { class: 'nodes', 'aria-label': 'Configuration status by node' }, Object.entries(nodes).map(([name, node]) =>
    h('li', {}, state(`${name}: ${node.state}${node.version ? `, version ${node.version}` : ''}`, level[node.state] ?? 'bad'),
      [node.error, node.file_error && `gateway file rejected: ${node.file_error}`].filter(Boolean).map((text) => h('small', {}, text)))));
}

function containers({ containers = [] }) {
  return containers.length > 0 && h('ul', { class: 'nodes', 'aria-label': 'Container problems' }, containers.map(({ container, node, problem }) =>
    h('li', {}, state(container ? `Container ${container}` : `Node ${node}`, 'warn'), h('small', {}, problem))));
}

function view({ status, trials }, context) {
  const { version } = newest ?? draft.base;
  const mayWrite = context.mayWrite();
  return [
    h('p', { class: 'lead', id: 'version' }, part && `Your token can change only part ${part}, which is shown here. `,
      version ? `Version ${version}. ` : `There is no ${part ? 'such part' : 'configuration'} yet. `, h('a', { href: '#/history' }, 'View history')),
    trialBanners(trials, context),
    nodes(status),
    reloadProblems(status),
    containers(status),
    !mayWrite && notice('', `You cannot edit: your role is ${context.caller().role}. Changes require a token with the write or admin role.`),
    editor({ label: 'Gateway document', text: draft.text, isChanged: draft.isChanged(), problems: verdict?.problems, oninput: mayWrite && ((text) => edit({ text }, context)), draw: context.draw }),
    h('div', { role: 'status', id: 'verdict', tabindex: '-1' },
      !draft.isKept && notice('warn', 'This browser cannot save your draft: a reload would lose it. Apply it, or copy it to a file.'),
      outcome && notice(outcome.level, outcome.message),
      judged(context)),
    review(context),
  ];
}

function drawn() {
  fill(draft.text);
  // Who types on is not interrupted.
  if (result && document.activeElement.id !== 'document') reveal(result);
  result = null;
}

export default { title: 'Configuration', load, view, drawn, reset };
