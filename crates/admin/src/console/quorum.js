// Computes how many nodes the cluster can still lose before it stops accepting changes.

import { plural } from './text.js';

/** Returns whether a node takes part in the consensus. */
export const isAvailable = ({ state }) => !['unreachable', 'stopped'].includes(state);

/** Returns the voters, those that are available, the size of a majority, and the number of available voters beyond it. */
export function quorum({ nodes }) {
  const voters = nodes.filter(({ role }) => role === 'voter');
  const available = voters.filter(isAvailable);
  const majority = Math.floor(voters.length / 2) + 1;
  return { voters, available, majority, spare: available.length - majority };
}

/** Describes in one sentence how many nodes the cluster can lose. Returns `{level, text}`. */
export function tolerance(cluster) {
  const { voters, spare } = quorum(cluster);
  const noun = voters.length < cluster.nodes.length ? 'voter' : 'node';
  if (spare < 0) return { level: 'bad', text: `The cluster has no majority: ${plural(-spare, noun)} must return` };
  if (cluster.leader == null) return { level: 'bad', text: 'The cluster has no leader' };
  if (spare > 0) return { level: 'good', text: `The cluster can lose ${plural(spare, noun)}` };
  if (voters.length === 1) return { level: '', text: `The cluster has a single ${noun}, which it cannot lose` };
  return { level: 'warn', text: `The cluster cannot lose another ${noun}` };
}

/** Returns the zones without which the available voters would be no majority. */
export function criticalZones(cluster) {
  const { available, spare } = quorum(cluster);
  const zones = new Set(available.map(({ zone }) => zone).filter(Boolean));
  return [...zones].filter((zone) => available.filter((node) => node.zone === zone).length > spare).sort();
}
