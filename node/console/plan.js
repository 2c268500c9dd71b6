// EXPLAIN QUERY PLAN as a tree. What reads a whole table stands out.

import { h } from './dom.js';

/** @typedef {import('./value.js').Value} Value */

/**
 * @param {Value[][]} rows id, parent, notused, detail
 * @returns {HTMLElement}
 */
export function planTree(rows) {
  const ids = new Set(rows.map(([id]) => id));
  const below = (/** @type {(parent: Value | undefined) => boolean} */ isParent) =>
    rows.filter(([, parent]) => isParent(parent));
  /** @param {Value[][]} steps @returns {HTMLElement | null} */
  const list = (steps) => {
    if (steps.length === 0) return null;
    return h(
      'ul',
      {},
      ...steps.map(([id, , , detail]) => {
        const text = String(detail);
        const kind =
          /^SCAN /.test(text) && !/ USING (COVERING )?INDEX/.test(text)
            ? 'scan'
            : /^SEARCH /.test(text)
              ? 'search'
              : 'other';
        const note = { scan: 'full table scan', search: 'index lookup', other: '' }[kind];
        return h(
          'li',
          {},
          h('span', { class: `step ${kind}` }, text, !!note && h('small', {}, note)),
          list(below((parent) => parent === id)),
        );
      }),
    );
  };
  return (
    list(below((parent) => parent === undefined || !ids.has(parent))) ??
    h('p', { class: 'faint' }, 'There is no plan for this statement.')
  );
}
