// Charts of the last five minutes, with a time axis and a marker for each change of the configuration.

import { getEvery } from './api.js';
import { h } from './dom.js';
import { SAMPLES, sparkline } from './parts.js';
import { now, time } from './text.js';

/** A marker that is closer than this percentage of the width to a newer marker gets no label. */
const LABEL_WIDTH = 14;

const clock = new Intl.DateTimeFormat('en-GB', { timeStyle: 'short' });

export const versions = () => getEvery(5, '/v1/config/versions?stale');

/** `changes` are versions of the document, newest first. */
export function chart(values, periodMs, changes) {
  const spanMs = (SAMPLES - 1) * periodMs;
  const start = now() - spanMs;
  const placed = changes.map((change) => ({ ...change, x: Math.min(99.5, (100 * (Date.parse(change.at) - start)) / spanMs) }));
  const markers = placed.filter(({ x }) => x >= 0);
  const marker = ({ version, x }, index) => [
    h('line', { x1: `${x}%`, x2: `${x}%`, y1: 0, y2: '100%' }),
    (index === 0 || markers[index - 1].x - x > LABEL_WIDTH) && h('text', { x: `${x}%`, y: 10, dx: -3 }, `v${version}`),
  ];
  const description = markers.map(({ version, at }) => `version ${version} at ${time(at)}`).join(', ');
  return h('div', { class: 'chart' },
    h('div', { class: 'plot', title: description || null }, sparkline(values),
      markers.length > 0 && h('svg', { class: 'markers', role: 'img', 'aria-label': `Changes: ${description}` }, markers.map(marker))),
    h('div', { class: 'axis', 'aria-hidden': 'true' }, [0, 0.5, 1].map((share) => h('small', {}, clock.format(start + share * spanMs)))));
}
