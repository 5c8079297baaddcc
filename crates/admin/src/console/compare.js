// Comparing and merging texts, line by line.
//
// The comparison is that of Myers ("An O(ND) Difference Algorithm and Its Variations", 1986). Invariant: the result is always right; where
// very many lines have changed their order, it may be longer than necessary, so that time and memory have a bound.

/** Differences after which the search settles for the path that has come furthest, and starts anew from there. */
const STEPS_MAX = 500;

/** What makes `now` of `old`, both lists of lines: each `{start, end, lines}` replaces `old.slice(start, end)`. */
export function edits(old, now) {
  // Lines that only one side has are no candidates, and most changed lines are such.
  const candidates = (own, other) => {
    const known = new Set(other);
    return [...own.keys()].filter((place) => known.has(own[place]));
  };
  const [left, right] = [candidates(old, now), candidates(now, old)];
  const pairs = common(left.map((place) => old[place]), right.map((place) => now[place])).map(([x, y]) => [left[x], right[y]]);
  const found = [];
  let [start, from] = [0, 0];
  for (const [end, to] of [...pairs, [old.length, now.length]]) {
    if (start < end || from < to) found.push({ start, end, lines: now.slice(from, to) });
    [start, from] = [end + 1, to + 1];
  }
  return found;
}

/** The places in `a` and in `b` of the lines of a common subsequence. */
function common(a, b) {
  const parts = [];
  for (let start = [0, 0]; start[0] < a.length && start[1] < b.length;) {
    const path = search(a, b, start);
    parts.push(pairsOf(path));
    start = [path.x, path.y];
  }
  return parts.flat();
}

/** The end of the shortest path from `start` through both. Each part is `{x, y, same, before}`: it ends there, after `same` equal lines. */
function search(a, b, start) {
  const follow = (x, y, before) => {
    if (x > a.length || y > b.length) return null;
    let same = 0;
    while (x + same < a.length && a[x + same] === b[y + same]) same += 1;
    return { x: x + same, y: y + same, same, before };
  };
  // The furthest path on each diagonal.
  let paths = [follow(...start, null)];
  for (let step = 0; ; step += 1) {
    const best = paths.reduce((best, path) => (path && (!best || path.x + path.y > best.x + best.y) ? path : best));
    if (step === STEPS_MAX || (best.x === a.length && best.y === b.length)) return best;
    paths = [...paths, null].map((above, place, all) => {
      const beside = all[place - 1];
      const adds = above && above.y < b.length && !(beside && beside.x >= above.x && beside.x < a.length);
      return adds ? follow(above.x, above.y + 1, above) : beside && follow(beside.x + 1, beside.y, beside);
    });
  }
}

function pairsOf(path) {
  const pairs = [];
  for (let part = path; part; part = part.before) {
    for (let back = 1; back <= part.same; back += 1) pairs.push([part.x - back, part.y - back]);
  }
  return pairs.reverse();
}

/**
 * Both changes of the text `base` together, in parts: `{lines}` where it is clear, `{base, mine, theirs}` where both changed the same
 * lines differently, or one added lines right beside a change of the other.
 */
export function merge(base, mine, theirs) {
  const old = base.split('\n');
  const of = (side, text) => edits(old, text.split('\n')).map((edit) => ({ ...edit, side }));
  const groups = [];
  for (const edit of [...of('mine', mine), ...of('theirs', theirs)].sort((one, other) => one.start - other.start || one.end - other.end)) {
    const group = groups.at(-1);
    const adds = ({ start, end }) => start === end && end === group.end;
    if (group && (edit.start < group.end || (edit.start === group.end && (adds(edit) || group.edits.some(adds))))) {
      group.edits.push(edit);
      group.end = Math.max(group.end, edit.end);
    } else groups.push({ start: edit.start, end: edit.end, edits: [edit] });
  }
  const parts = [];
  let done = 0;
  for (const group of groups) {
    parts.push({ lines: old.slice(done, group.start) }, combine(old, group));
    done = group.end;
  }
  return [...parts, { lines: old.slice(done) }];
}

function combine(old, { start, end, edits: all }) {
  if (all.length === 1) return { lines: all[0].lines };
  const [mine, theirs] = ['mine', 'theirs'].map((side) => {
    const own = all.filter((edit) => edit.side === side);
    const changed = own.flatMap((edit, place) => [...old.slice(own[place - 1]?.end ?? start, edit.start), ...edit.lines]);
    return [...changed, ...old.slice(own.at(-1)?.end ?? start, end)];
  });
  const isSame = mine.length === theirs.length && mine.every((line, place) => line === theirs[place]);
  return isSame ? { lines: mine } : { base: old.slice(start, end), mine, theirs };
}
