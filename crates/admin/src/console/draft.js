// What somebody has typed and not yet applied, with the version that it began with. It outlives a reload of the tab.

import { keep, recall } from './session.js';

const NOTHING = { base: { text: '', version: 0 }, text: '', sent: null };

const warn = (event) => event.preventDefault();

export const draft = {
  /** `base` is `{text, version}`; `sent` is a text that was sent to be applied, while it is unknown whether it was. */
  ...(recall('draft') ?? NOTHING),
  /** False: a reload would lose it. */
  isKept: true,

  isChanged: () => draft.text !== draft.base.text,

  change(parts) {
    const { base, text, sent } = Object.assign(draft, parts);
    const isOwn = draft.isChanged() || sent != null;
    draft.isKept = keep('draft', isOwn ? { base, text, sent } : null) || !isOwn;
    window[draft.isKept ? 'removeEventListener' : 'addEventListener']('beforeunload', warn);
  },

  clear: () => draft.change(NOTHING),
};
