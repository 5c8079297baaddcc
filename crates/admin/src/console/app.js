// The page around the pages: who the caller is, which page is shown, and when it asks again.
//
// A page is `{title, load, view}`: `load` asks for its data, `view` makes elements of it. `view` is called after each `load`, and by
// `context.draw`. A page may also have `once` (it is not asked again by itself), `drawn` (called when its elements are there) and
// `reset` (called when it is left, or the node was away: what it remembers may be no longer true). A page without a link in
// the menu names the page under which it belongs in `parent`.
// Invariant: the pause begins when the responses are there, so that a slow node is not asked more and more.

import { Lost, forgetResponses, get } from './api.js';
import bans from './bans.js';
import budgets from './budgets.js';
import certificates from './certificates.js';
import cluster from './cluster.js';
import configuration from './configuration.js';
import consumers from './consumers.js';
import { h, update } from './dom.js';
import { draft } from './draft.js';
import events from './events.js';
import explain from './explain.js';
import failures from './failures.js';
import history from './history.js';
import instance from './instance.js';
import listeners from './listeners.js';
import { closeMenu, menu } from './navigation.js';
import newRoute from './new_route.js';
import overview from './overview.js';
import { address, notice } from './parts.js';
import policies from './policies.js';
import routes from './routes.js';
import secrets from './secrets.js';
import services from './services.js';
import sites from './sites.js';
import { joinTabs, keep, logOutOtherTabs, token } from './session.js';
import { beginLogin, endSession, finishLogin, ssoUrl } from './sso.js';
import { now, setClock, time } from './text.js';

const PAGES = {
  overview, cluster, listeners, routes, 'new-route': newRoute, policies, services, instance, sites, failures, budgets, consumers, bans,
  certificates, secrets, configuration, history, events, explain,
};
const PAUSE_MS = 2000;
/** After a key in a filter. */
const TYPING_MS = 150;
/** Until the role, the cluster's name and the node's clock are read again. */
const CALLER_MS = 60_000;
const WRITERS = ['write', 'admin'];

const app = document.getElementById('app');
let caller = null;
let identifiedAt = -Infinity;
let needsLogin = false;
/** The console's URL for single sign-on, or null if the node offers none. */
let sso = null;
let lostSince = null;
let refusal = null;
let data = null;
let timer = 0;
/** Counts the reasons to ask: responses to an earlier one are dropped. */
let round = 0;

/** What a page is given. */
const context = {
  ...place(),
  /** The parameters with which the data was loaded. After a click, they differ from `parameters` until the response arrives. */
  loadedParameters: {},
  draw,
  go,
  caller: () => caller,
  mayWrite: () => WRITERS.includes(caller?.role),
};

function place() {
  const [, name, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/);
  return { page: Object.hasOwn(PAGES, name) ? name : 'overview', parameters: Object.fromEntries(new URLSearchParams(query)) };
}

/** Changes parameters of this page. */
function go(parameters) {
  window.history.replaceState(null, '', address(context.page, { ...context.parameters, ...parameters }));
  Object.assign(context, place());
  draw();
  askIn(TYPING_MS);
}

function navigate() {
  const before = context.page;
  Object.assign(context, place());
  refusal = null;
  closeMenu();
  if (before !== context.page) {
    reset(before);
    data = null;
    getSelection().removeAllRanges();
  }
  draw();
  if (before !== context.page) {
    document.getElementById('main').focus();
    window.scrollTo(0, 0);
  }
  askIn(0);
}

function reset(page) {
  forgetResponses();
  PAGES[page].reset?.();
}

// === Drawing ===

function draw() {
  const page = PAGES[context.page];
  document.title = caller ? `${page.title} · ${caller.cluster} · gogate` : 'gogate';
  update(app, caller ? [header(), main(page)] : [start()]);
  if (caller && data) page.drawn?.(data, context);
}

function header() {
  return h('header', {},
    h('button', { class: 'skip', type: 'button', onclick: () => document.getElementById('main').focus() }, 'Skip to content'),
    h('p', { class: 'brand' }, caller.cluster, h('span', {}, `gogate, node ${caller.node}`)),
    menu(PAGES, context, h('p', { class: 'caller' }, caller.name ? `${caller.name}, ${caller.role}${caller.part ? `, part ${caller.part}` : ''}` : 'No token is required here',
      token.isSession() && h('button', { type: 'button', onclick: () => navigator.clipboard?.writeText(token.get()) }, 'Copy token'),
      token.get() && h('button', { type: 'button', onclick: logOutEverywhere }, 'Log out'))));
}

function main(page) {
  return h('main', { id: 'main', tabindex: '-1', class: lostSince ? 'old' : null },
    h('div', { id: 'connection', role: 'status' }, lostSince && notice('bad',
      `No connection to node ${caller.node} since ${time(lostSince)}. The data shown may be out of date. Retrying…`)),
    h('h1', {}, page.title),
    refusal && notice('bad', refusal),
    data ? page.view(data, context) : !refusal && h('p', { class: 'empty' }, 'Loading…'));
}

/** Before it is known who calls. */
function start() {
  const form = h('form', { onsubmit: logIn },
    h('label', { class: 'field' }, h('span', {}, 'Token'),
      h('input', { id: 'token', type: 'password', autocomplete: 'current-password', required: true, autofocus: true, 'data-own': 'yes' })),
    h('button', { class: 'main', type: 'submit' }, 'Log in'),
    h('p', { class: 'hint' }, 'The token is stored only in the open tabs of this console. ', h('code', {}, 'gogate token new'), ' creates a token.'));
  return h('main', { id: 'main', class: 'start', tabindex: '-1' },
    h('h1', {}, 'gogate'),
    h('div', { role: 'alert' }, lostSince ? notice('bad', 'No connection to this node. Trying again…') : refusal && notice('bad', refusal)),
    needsLogin ? form : !refusal && !lostSince && h('p', { class: 'empty' }, 'Connecting…'),
    needsLogin && sso && h('p', {},
      h('button', { class: 'main', type: 'button', onclick: () => beginLogin(sso).catch(showLoginFailure) }, 'Use single sign-on')));
}

// === Who calls ===

function logIn(event) {
  event.preventDefault();
  const input = document.getElementById('token');
  const typed = input.value.trim();
  input.value = '';
  // A browser would refuse to send it, which looks like a lost connection.
  if (/[^ -~]/.test(typed)) {
    refusal = 'The token contains invalid characters.';
    draw();
    return;
  }
  token.set(typed);
  askIn(0);
}

function showLoginFailure(error) {
  askForLogin(error);
  refusal = `Single sign-on failed: ${error.message}.`;
  draw();
}

async function logOutEverywhere() {
  let providerPage = null;
  try {
    providerPage = await endSession();
  } catch (error) {
    if (!confirm(`The session could not be ended (${error.message}), so it stays valid until it expires. Discard the token anyway?`)) return;
  }
  logOutOtherTabs();
  logOut(providerPage);
}

function logOut(providerPage) {
  token.set(null);
  keep('logout URL', null);
  draft.clear();
  if (providerPage) return location.assign(providerPage);
  location.hash = '';
  location.reload();
}

/** The node does not know who calls. The draft stays, for the next login. */
function askForLogin(error) {
  // Who has no token yet need not be told, but where a certificate would do.
  const isTold = error.status === 429 || error.message.includes('certificate');
  refusal = token.get() && error.status !== 429 ? 'This node does not recognize the token.' : isTold && error.message;
  if (token.isSession()) refusal = 'Your session has ended.';
  token.set(null);
  caller = data = null;
  needsLogin = true;
  ssoUrl().then((url) => {
    sso = url;
    if (sso) draw();
  });
}

// === Asking ===

function askIn(ms) {
  clearTimeout(timer);
  round += 1;
  timer = setTimeout(ask, ms);
}

async function ask() {
  const own = round;
  if (document.hidden && data) return;
  let isIdentifying = !caller || performance.now() - identifiedAt > CALLER_MS;
  try {
    if (isIdentifying) {
      const found = await get('/v1/caller');
      if (own !== round) return;
      if (!caller) token.share();
      [caller, identifiedAt, needsLogin, refusal, isIdentifying] = [found, performance.now(), false, null, false];
      setClock(found.now);
      if (!data) draw();
    }
    const { parameters } = context;
    const loaded = await PAGES[context.page].load(context);
    if (own !== round) return;
    data = loaded;
    context.loadedParameters = parameters;
    refusal = lostSince = null;
  } catch (error) {
    if (own !== round) return;
    failed(error, isIdentifying);
  }
  const isSettled = needsLogin || (PAGES[context.page].once && data && !refusal);
  if (lostSince || !isSettled) askIn(PAUSE_MS);
  // Rows stay where they are while a button of the mouse is down.
  if (!app.querySelector('table:active')) draw();
}

/** Keeps what is to be said of it. */
function failed(error, isIdentifying) {
  const isStranger = ['unauthenticated', 'not-allowed'].includes(error.kind) || (error.kind === 'too-many' && isIdentifying);
  if (error instanceof Lost) {
    lostSince ??= now();
    // Another node may respond next, or another cluster.
    identifiedAt = -Infinity;
    reset(context.page);
    return;
  }
  lostSince = null;
  if (isStranger) return askForLogin(error);
  refusal = error.message;
  if (!error.status) {
    // A mistake of the console's own: it should be found, and not be made again in a moment.
    console.error(error);
    data = null;
  }
}

window.addEventListener('hashchange', navigate);
document.addEventListener('visibilitychange', () => !document.hidden && !needsLogin && askIn(0));
// What a click changes has to be shown, also where text is selected.
app.addEventListener('click', (event) => event.target.closest('button') && getSelection().removeAllRanges(), true);
joinTabs({ isLoggedIn: () => Boolean(caller), onToken: () => askIn(0), onLogout: logOut });
draw();
finishLogin().then(navigate, showLoginFailure);
