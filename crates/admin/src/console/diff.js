// Shows what changed between two texts.

import { edits } from './compare.js';
import { h, update } from './dom.js';

/** Lines that stay the same and are shown around a change. */
const AROUND = 3;

/** Of a longer diff only so many lines are elements: those around what is in sight. */
const DRAWN_MAX = 300;
/** As in the style sheet. */
const LINE_PX = 20;

const KINDS = { '+': 'added', '-': 'removed', '@': 'gap' };

/** The lines of a diff, each with its sign: `+`, `-` or a space, and `@` where lines are left out. None: nothing changed. */
export function changes(before, after) {
  const old = before.split('\n');
  const found = edits(old, after.split('\n'));
  const signed = (sign, lines) => lines.map((line) => sign + line);
  const same = (start, end, head, tail) => (end - start <= head + tail + 1
    ? signed(' ', old.slice(start, end))
    : [...signed(' ', old.slice(start, start + head)), '@', ...signed(' ', old.slice(end - tail, end))]);
  const lines = found.flatMap(({ start, end, lines: added }, place) =>
    [...same(found[place - 1]?.end ?? 0, start, place ? AROUND : 0, AROUND), ...signed('-', old.slice(start, end)), ...signed('+', added)]);
  return found.length ? [...lines, ...same(found.at(-1).end, old.length, AROUND, 0)] : [];
}

/** Shows such lines, or those of a unified diff. `id` tells it from other diffs. */
export function diff(id, label, lines) {
  const onscroll = lines.length > DRAWN_MAX ? ({ target }) => update(target, inSight(lines, target.scrollTop)) : null;
  const top = onscroll ? document.getElementById(id)?.scrollTop ?? 0 : 0;
  return h('pre', { id, class: onscroll ? 'diff windowed' : 'diff', tabindex: '0', role: 'region', 'aria-label': label, onscroll }, inSight(lines, top));
}

function inSight(lines, top) {
  const step = DRAWN_MAX / 3;
  const first = Math.max(0, Math.min((Math.floor(top / LINE_PX / step) - 1) * step, lines.length - DRAWN_MAX));
  const drawn = lines.slice(first, first + DRAWN_MAX);
  // Unlike other elements, a picture takes its height from an attribute: pages may have no inline styles.
  const room = (name, count) => count > 0 && h('svg', { 'data-key': name, width: 1, height: count * LINE_PX, 'aria-hidden': 'true' });
  const line = (text, place) => h('span', { 'data-key': first + place, class: KINDS[text[0]] ?? null }, text[0] === '@' ? '⋯' : text, '\n');
  return [room('above', first), ...drawn.map(line), room('below', lines.length - first - drawn.length)].filter(Boolean);
}
