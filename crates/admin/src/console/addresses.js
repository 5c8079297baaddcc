// The addresses at which the nodes have opened a listener. A node's own settings can override the address in the document.

import { h } from './dom.js';
import { breakable, state } from './parts.js';

/** Renders the addresses of a listener, given the `nodes` of `/v1/stats`. An address that all nodes share is shown once. */
export function openAddresses({ name, address }, nodes) {
  // Nodes of older releases do not report their listeners.
  if (!nodes.some(({ listeners }) => listeners)) return [breakable(address), h('small', {}, 'according to the document')];
  const addressOn = ({ listeners }) => (listeners && Object.hasOwn(listeners, name) ? listeners[name] : null);
  const first = addressOn(nodes[0]);
  if (first && nodes.every((node) => addressOn(node) === first)) return breakable(first);
  return h('span', { class: 'views' }, nodes.toSorted((one, other) => one.name.localeCompare(other.name)).map((node) => {
    if (addressOn(node)) return h('span', {}, breakable(`${node.name}: ${addressOn(node)}`));
    return node.listeners ? state(`${node.name}: not open`, 'bad') : state(`${node.name}: not reported`);
  }));
}
