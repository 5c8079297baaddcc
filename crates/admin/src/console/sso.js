// Single sign-on: the redirect to the provider, the return from it, and the logout.

import { get, sendLogin } from './api.js';
import { keep, recall, token } from './session.js';

/** Returns the URL at which a login must begin, or null if the node has no single sign-on. */
export const ssoUrl = () => get('/v1/login').then((options) => options.console_url, () => null);

export async function beginLogin(consoleUrl) {
  // The pending login is stored for this origin, so the provider must return the browser to the same origin.
  if (new URL(consoleUrl).origin !== location.origin) return location.assign(consoleUrl);
  const { url, pending } = await sendLogin('');
  keep('pending login', { pending, page: location.hash });
  location.assign(url);
}

/** Finishes a login if the provider has just returned the browser to this tab. */
export async function finishLogin() {
  const [login, query] = [recall('pending login'), location.search.slice(1)];
  if (!new URLSearchParams(query).has('state')) return;
  // The code must not remain in the browser's history, and a state is valid only once.
  history.replaceState(null, '', location.pathname + (login?.page ?? ''));
  keep('pending login', null);
  if (!login) return;
  const session = await sendLogin('/finish', { pending: login.pending, query });
  token.set(session.token);
  keep('logout URL', session.logout_url);
}

/** Ends the session on all nodes. Returns the provider's logout page, if there is one. Throws if the session may still be valid. */
export async function endSession() {
  if (!token.isSession()) return null;
  await sendLogin('/end', { token: token.get() }).catch((error) => {
    // The status 401 means that the session has already ended.
    if (error.status !== 401) throw error;
  });
  return recall('logout URL');
}
