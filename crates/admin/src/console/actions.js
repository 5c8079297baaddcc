// Buttons that make one call of the admin API, and show its error beside themselves.

import { forgetResponses, isUnknown, write } from './api.js';
import { h } from './dom.js';

/** The latest call: `{key, isPending, error}`. */
let latest = null;

async function perform(key, method, path, context) {
  const call = latest = { key, isPending: true };
  context.draw();
  try {
    await write(method, path);
  } catch (error) {
    call.error = isUnknown(error) ? 'The response was lost, so the change may or may not have been made.' : error.message;
  }
  call.isPending = false;
  forgetResponses();
  context.go({});
}

/** Returns nothing for a role that may not write. */
export function actionButton(label, method, path, context) {
  const key = `${method} ${path}`;
  const call = latest?.key === key ? latest : {};
  return context.mayWrite() && [
    h('button', { type: 'button', 'data-key': key, disabled: call.isPending, onclick: () => perform(key, method, path, context) }, label),
    call.error && h('small', { role: 'alert' }, call.error),
  ];
}
