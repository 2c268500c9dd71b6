// The conditions that rows of a table have to meet: any number of them.

import { OPERATORS, takesValue } from './browse.js';
import { button, fill, h, icon } from './dom.js';

/** @typedef {import('./browse.js').Filter} Filter */

/** A filter is applied so long after the last key, in milliseconds. */
const DEBOUNCE = 250;

export class Filters {
  /**
   * @param {string[]} columns
   * @param {Filter[]} all those to begin with
   * @param {() => void} onchange
   */
  constructor(columns, all, onchange) {
    this.columns = columns;
    this.onchange = onchange;
    this.timer = 0;
    this.element = h('span', { class: 'filters' });
    /** @type {Filter[]} */
    this.all = [];
    this.set(all);
  }

  /** @param {Filter[]} all */
  set(all) {
    this.all = all.length > 0 ? all : [{ column: '', operator: 'contains', value: '' }];
    fill(this.element, ...this.all.map((filter, at) => this.line(filter, at)));
  }

  add() {
    this.set([...this.all, { column: this.columns[0] ?? '', operator: 'is', value: '' }]);
    /** @type {HTMLElement | null} */ (this.element.querySelector('.filter:last-child select'))?.focus();
  }

  /**
   * @param {Filter} filter
   * @param {number} at
   */
  line(filter, at) {
    const number = at === 0 ? '' : ` ${at + 1}`;
    const select = (
      /** @type {string} */ label,
      /** @type {[string, string][]} */ options,
      /** @type {'column' | 'operator'} */ key,
    ) =>
      h(
        'select',
        {
          'aria-label': label + number,
          onchange: (/** @type {Event} */ event) => {
            filter[key] = /** @type {HTMLSelectElement} */ (event.target).value;
            value.hidden = !takesValue(filter.operator);
            this.onchange();
          },
        },
        ...options.map(([option, text]) => h('option', { value: option, selected: option === filter[key] }, text)),
      );
    const value = h('input', {
      type: 'search',
      value: filter.value,
      placeholder: 'Filter rows',
      'aria-label': `Value to filter by${number}`,
      hidden: !takesValue(filter.operator),
      oninput: () => {
        filter.value = value.value;
        clearTimeout(this.timer);
        this.timer = setTimeout(() => this.onchange(), DEBOUNCE);
      },
    });
    // The filter's column may have been renamed or dropped.
    const columns = new Set(['', ...this.columns, filter.column]);
    const drop = () => {
      this.set(this.all.filter((other) => other !== filter));
      this.onchange();
    };
    return h(
      'span',
      { class: 'filter' },
      at === 0 ? icon('search') : h('span', { class: 'faint' }, 'and'),
      select(
        'Column to filter',
        [...columns].map((name) => /** @type {[string, string]} */ ([name, name || 'any column'])),
        'column',
      ),
      select('Condition', Object.entries(OPERATORS), 'operator'),
      value,
      at === 0
        ? button('plus', 'Add filter', () => this.add(), { bare: true })
        : button('cross', `Remove filter ${at + 1}`, drop, { bare: true }),
    );
  }
}
