// Charts of the last five minutes, with two axes and a marker for each change of the configuration.
//
// A pointer, a finger or the arrow keys select a sample. For assistive technology, a chart is a slider over its samples.

import { getEvery } from './api.js';
import { h, update } from './dom.js';
import { SAMPLES } from './parts.js';
import { time } from './text.js';

/** A marker that is closer than this percentage of the width to a newer marker gets no label. */
const LABEL_WIDTH = 14;

const LAST = SAMPLES - 1;
const KEY_STEPS = { ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1, PageDown: -12, PageUp: 12, Home: -SAMPLES, End: SAMPLES };

const clock = new Intl.DateTimeFormat('en-GB', { timeStyle: 'short' });
const preciseClock = new Intl.DateTimeFormat('en-GB', { timeStyle: 'medium' });
const tick = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 2 });

/** The position of the selected sample on the time axis, by the chart's label. */
const selections = new Map();

globalThis.addEventListener('hashchange', () => selections.clear());

export const versions = () => getEvery(5, '/v1/config/versions?stale');

/** Returns a round number that is at least as large as all samples. */
function axisMaximum(samples) {
  const largest = Math.max(...samples) || 1;
  const magnitude = 10 ** Math.floor(Math.log10(largest));
  return [1, 2, 4, 6, 8, 10].map((factor) => factor * magnitude).find((candidate) => candidate >= largest) ?? largest;
}

/** Draws the samples. A sample without a value leaves a gap. */
function curve(samples, maximum) {
  const runs = [[]];
  samples.forEach((value, x) => (value == null ? runs.push([]) : runs.at(-1).push([x, (100 - (100 * value) / maximum).toFixed(1)])));
  const drawn = runs.filter((run) => run.length > 0);
  // The segment of length zero makes a single sample visible as a dot.
  const line = (run) => `M${run.join('L')}h0`;
  return h('svg', { class: 'spark', viewBox: `0 0 ${LAST} 100`, preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    h('path', { class: 'grid', d: `M0 0H${LAST}M0 50H${LAST}M0 100H${LAST}` }),
    h('path', { class: 'area', d: drawn.map((run) => `${line(run)}V100H${run[0][0]}Z`).join('') }),
    drawn.length > 0 && h('path', { class: 'line', d: drawn.map(line).join('') }));
}

function changeMarkers(changes) {
  const percent = ({ position }) => Math.min(99.5, (100 * position) / LAST);
  return changes.map((change, index) => {
    const x = `${percent(change)}%`;
    const hasLabel = index === 0 || percent(changes[index - 1]) - percent(change) > LABEL_WIDTH;
    return [h('line', { x1: x, x2: x, y1: hasLabel ? -12 : 0, y2: '100%' }), hasLabel && h('text', { x, y: -3, dx: -3 }, `v${change.version}`)];
  });
}

/**
 * Renders `values`, a series of `history`. `changes` are the versions of the document, newest first. `label` names the chart and must be
 * unique on the page. `format` turns a value into text with its unit, and `unit` follows the numbers on the axis.
 */
export function chart(values, history, changes, { label, format, unit = '' }) {
  const samples = [...Array(SAMPLES).fill(null), ...values].slice(-SAMPLES);
  const maximum = axisMaximum(samples);
  const timeAt = (position) => history.receivedAt - (LAST - position) * history.period_ms;
  const recent = changes.map((change) => ({ ...change, position: (Date.parse(change.at) - timeAt(0)) / history.period_ms })).filter(({ position }) => position >= 0);
  const valueAt = (position) => (samples[position] == null ? 'no data' : format(samples[position]));
  const timeAndChanges = (position) => [
    preciseClock.format(timeAt(position)),
    ...recent.filter((change) => Math.min(LAST, Math.round(change.position)) === position).slice(0, 1).map(({ version }) => `version ${version}`),
  ].join(', ');

  function select(element, position) {
    if (position == null) selections.delete(label);
    else selections.set(label, Math.max(0, Math.min(LAST, position)));
    update(element.closest('.chart'), content());
  }

  function selectAtPointer({ currentTarget, clientX }) {
    const { left, width } = currentTarget.getBoundingClientRect();
    select(currentTarget, Math.round((LAST * (clientX - left)) / width));
  }

  const handlers = {
    onpointerdown: selectAtPointer,
    onpointermove: selectAtPointer,
    // A finger leaves the chart when it is lifted, which is when the user can read the value.
    onpointerleave: ({ currentTarget, pointerType }) => { if (pointerType !== 'touch') select(currentTarget, null); },
    onfocus: ({ currentTarget }) => select(currentTarget, selections.get(label) ?? LAST),
    onblur: ({ currentTarget }) => select(currentTarget, null),
    onkeydown(event) {
      if (event.key === 'Escape') select(event.currentTarget, null);
      if (!Object.hasOwn(KEY_STEPS, event.key) || event.altKey || event.metaKey) return;
      event.preventDefault();
      select(event.currentTarget, (selections.get(label) ?? LAST) + KEY_STEPS[event.key]);
    },
  };

  function content() {
    const isSelected = selections.has(label);
    const position = selections.get(label) ?? LAST;
    const x = `${(100 * position) / LAST}%`;
    const slider = { role: 'slider', tabindex: '0', 'aria-label': label, 'aria-valuemin': 0, 'aria-valuemax': LAST, 'aria-valuenow': position };
    const description = recent.map(({ version, at }) => `version ${version} at ${time(at)}`).join(', ');
    return [
      h('div', { class: 'scale', 'aria-hidden': 'true' }, [maximum, maximum / 2, 0].map((value) => h('small', {}, tick.format(value), value > 0 && unit))),
      h('div', { class: 'plot', ...slider, 'aria-valuetext': `${valueAt(position)} at ${timeAndChanges(position)}`, 'aria-description': description ? `Changes: ${description}` : null, ...handlers },
        curve(samples, maximum),
        h('svg', { class: 'markers', 'aria-hidden': 'true' }, changeMarkers(recent),
          isSelected && h('line', { class: 'cursor', x1: x, x2: x, y1: 0, y2: '100%' }),
          isSelected && samples[position] != null && h('circle', { cx: x, cy: `${100 - (100 * samples[position]) / maximum}%`, r: 3.5 })),
        isSelected && h('div', { class: `readout ${position > LAST / 2 ? 'left' : 'right'}` }, h('b', {}, valueAt(position)), timeAndChanges(position))),
      h('div', { class: 'axis', 'aria-hidden': 'true' }, [0, 0.5, 1].map((share) => h('small', {}, clock.format(timeAt(share * LAST))))),
    ];
  }

  return h('div', { class: 'chart', 'data-key': label }, content());
}
