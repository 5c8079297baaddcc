// What this tab keeps through a reload, and the login that it shares with the other tabs.
//
// Invariants: nothing outlives the tabs, and there is no cookie, which every application on this host name would receive; consoles
// below different paths of one host share nothing. Whatever the browser refuses to keep, the console goes on without.

/** Where the admin API is: behind a proxy, below any path. */
export const BASE = new URL('..', import.meta.url);

const PREFIX = `gogate ${BASE.pathname} `;
const tabs = new BroadcastChannel(`${PREFIX}login`);

export function recall(name) {
  try {
    return JSON.parse(sessionStorage.getItem(PREFIX + name));
  } catch {
    return null;
  }
}

/** Null forgets it. False: the browser does not keep it, nor what it kept under this name before. */
export function keep(name, value) {
  try {
    sessionStorage.removeItem(PREFIX + name);
    if (value != null) sessionStorage.setItem(PREFIX + name, JSON.stringify(value));
    return true;
  } catch {
    return false;
  }
}

let current = recall('token');

export const token = {
  get: () => current,
  /** Whether the token comes from single sign-on. */
  isSession: () => Boolean(current?.startsWith('gogate-session.')),
  set(value) {
    current = value;
    keep('token', value);
  },
  /** Offers it to tabs that have none. */
  share: () => current && tabs.postMessage({ token: current, logoutUrl: recall('logout URL') }),
};

/** Asks the open tabs for their token, and listens to them from now on. */
export function joinTabs({ isLoggedIn, onToken, onLogout }) {
  tabs.onmessage = ({ data }) => {
    if (data.asks && isLoggedIn()) token.share();
    if (data.logsOut) onLogout();
    if (data.token && !current) {
      token.set(data.token);
      keep('logout URL', data.logoutUrl);
      onToken();
    }
  };
  if (!current) tabs.postMessage({ asks: true });
}

export const logOutOtherTabs = () => tabs.postMessage({ logsOut: true });
