// Calls of the admin API of the node that the page came from.
//
// Invariants: the token goes nowhere but into `X-Gogate-Token`, so `Authorization` is free for a proxy in front; what such a proxy says
// in the node's place is never taken for the node's word.

import { BASE, token } from './session.js';
import { now } from './text.js';

const TIMEOUT_MS = 20_000;

/** No response came from the node. What was sent may have been done all the same. */
export class Lost extends Error {}

/** The node refused or failed, and says why (RFC 9457); or a proxy in front did. */
export class Refused extends Error {
  constructor(status, problem) {
    super(problem?.detail ?? `A proxy in front of the node responded with status ${status}.`);
    Object.assign(this, { status, kind: problem?.type.split(':').at(-1), problems: problem?.problems ?? [] });
  }
}

/** Whether a write that ended so may have been done. */
export const isUnknown = (error) => error instanceof Lost || error.status === 504;

/** Sends one of the calls below `/v1/login`, which take the session in their body. */
export const sendLogin = async (step, body) => parsed((await request(`/v1/login${step}`,
  { method: 'POST', body: JSON.stringify(body), headers: { 'content-type': 'application/json' } })).text);

let sessionExpiresAt = 0;

/** Returns whether the session has a new expiry time. */
async function refreshSession(expiredAt) {
  const session = await sendLogin('/refresh', { token: token.get() });
  // The user may have logged out meanwhile.
  if (token.isSession()) token.set(session.token);
  sessionExpiresAt = Date.parse(session.expires_at);
  return sessionExpiresAt !== expiredAt;
}

async function call(path, options) {
  if (token.isSession() && now() >= sessionExpiresAt) await refreshSession(sessionExpiresAt);
  const expiresAt = sessionExpiresAt;
  try {
    return await request(path, options);
  } catch (error) {
    // The token may have expired in transit. A refused call has changed nothing, so it can be repeated.
    if (token.isSession() && [401, 403].includes(error.status) && await refreshSession(expiresAt)) return request(path, options);
    throw error;
  }
}

async function request(path, { headers, ...options } = {}) {
  let response;
  let text;
  try {
    response = await fetch(new URL(path.slice(1), BASE), {
      cache: 'no-store',
      signal: AbortSignal.timeout(TIMEOUT_MS),
      ...options,
      headers: { 'x-gogate-token': token.get() ?? '', ...headers },
    });
    text = await response.text();
  } catch {
    throw new Lost('no connection');
  }
  if (response.ok) return { text, headers: response.headers };
  const problem = parsed(text);
  if (String(problem?.type).startsWith('urn:gogate:problem:')) throw new Refused(response.status, problem);
  throw response.status >= 500 ? new Lost('the proxy has no connection') : new Refused(response.status);
}

function parsed(text) {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

function json({ text }) {
  const value = parsed(text);
  if (value === undefined) throw new Lost('the response is not from a node');
  return value;
}

export const get = async (path) => json(await call(path));

export const send = async (method, path, body, headers) => json(await call(path, { method, body, headers }));

/** Sends a change as JSON. Returns the response, if it has a body, and the names of the nodes that did not confirm the change. */
export async function write(method, path, body) {
  const response = await call(path, { method, body: JSON.stringify(body), headers: { 'content-type': 'application/json' } });
  return { value: response.text ? json(response) : null, unreached: response.headers.get('x-gogate-unreached') };
}

/** Text and the version that it is. A field of a form knows only one kind of line break. */
export async function getText(path) {
  const { text, headers } = await call(path);
  return { text: text.replaceAll('\r\n', '\n'), version: Number(headers.get('x-gogate-version')) };
}

/** Saves the response to a GET as a file. A link could not do this, because it cannot send the token. */
export async function download(path, fileName, type) {
  // The byte-order mark makes spreadsheets read the file as UTF-8.
  const url = URL.createObjectURL(new Blob(['\ufeff', (await call(path)).text], { type }));
  Object.assign(document.createElement('a'), { href: url, download: fileName }).click();
  URL.revokeObjectURL(url);
}

/** A list that may be cut, and how long it would be. */
export async function getList(path) {
  const response = await call(path);
  return { rows: json(response), total: Number(response.headers.get('x-gogate-total')) };
}

/** What `asked` gives; null where there is no such thing. */
export async function orNull(asked) {
  try {
    return await asked;
  } catch (error) {
    if (error.kind === 'not-found') return null;
    throw error;
  }
}

const kept = new Map();

/** The same as `get` for what changes slowly: asked again after `seconds`. */
export async function getEvery(seconds, path) {
  const known = kept.get(path);
  if (known && performance.now() - known.at < seconds * 1000) return known.found;
  const found = await get(path);
  kept.set(path, { at: performance.now(), found });
  return found;
}

export const forgetResponses = () => kept.clear();

/** Waits for all values of an object together. */
export async function all(asked) {
  const values = await Promise.all(Object.values(asked));
  return Object.fromEntries(Object.keys(asked).map((name, place) => [name, values[place]]));
}

/** A path with those parameters that have a value. */
export function withQuery(path, parameters) {
  const query = new URLSearchParams(Object.entries(parameters).flatMap(([name, value]) =>
    (Array.isArray(value) ? value : [value]).filter((one) => one).map((one) => [name, one])));
  // The API takes a plus for what it is.
  return query.size ? `${path}?${`${query}`.replaceAll('+', '%20')}` : path;
}
