// The links to the pages, in groups. On a narrow screen, a button folds and unfolds them.

import { h } from './dom.js';

/** The title of each group, with the names of its pages. */
const GROUPS = [
  ['Status', ['overview', 'cluster']],
  ['Routing', ['listeners', 'routes', 'policies', 'services', 'sites']],
  ['Clients', ['consumers', 'budgets', 'bans']],
  ['Diagnosis', ['failures', 'events', 'explain']],
  ['Settings', ['configuration', 'history', 'certificates', 'secrets']],
];

let isOpen = false;

export function closeMenu() {
  isOpen = false;
}

/** Returns the button and the menu that it controls. `footer` is folded together with the links. */
export function menu(pages, context, footer) {
  const setOpen = (open) => {
    isOpen = open;
    context.draw();
  };
  const onkeydown = ({ key }) => {
    if (key !== 'Escape' || !isOpen) return;
    setOpen(false);
    document.getElementById('menu-button').focus();
  };
  const current = pages[context.page].parent ?? context.page;
  // A link to the current address causes no navigation that would close the menu.
  const entry = (name) => h('li', {}, h('a', { href: `#/${name}`, 'aria-current': name === current && 'page', onclick: () => { if (isOpen) setOpen(false); } }, pages[name].title));
  const group = ([title, names]) => h('div', {}, h('p', { id: `group-${title}` }, title), h('ul', { 'aria-labelledby': `group-${title}` }, names.map(entry)));
  return [
    h('button', { id: 'menu-button', type: 'button', 'aria-expanded': String(isOpen), 'aria-controls': 'menu', onclick: () => setOpen(!isOpen), onkeydown }, 'Menu'),
    h('div', { id: 'menu', class: isOpen && 'open', onkeydown }, h('nav', { 'aria-label': 'Pages' }, GROUPS.map(group)), footer),
  ];
}
