// The field in which a cell of a grid is changed, with the keys of a spreadsheet: what is typed replaces the value, F2 and Enter
// change it, Delete makes it NULL. Enter and Tab move to the next cell, Escape leaves the value as it was.

import { h } from './dom.js';
import { plain } from './value.js';

/** @typedef {import('./grid.js').Grid} Grid */
/** @typedef {import('./grid.js').CellPosition} CellPosition */

/** The field is at least so wide, in pixels. */
const MIN_WIDTH = 140;

export class Typing {
  /** @param {Grid} grid */
  constructor(grid) {
    this.grid = grid;
    /** The cell that is being changed. @type {CellPosition | null} */
    this.position = null;
    this.before = '';
    this.field = h('input', {
      class: 'typing',
      autocomplete: 'off',
      spellcheck: 'false',
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.typed(event),
      onblur: () => this.end(true),
    });
    // The grid has keys and a clipboard of its own.
    for (const kind of ['copy', 'paste', 'mousedown', 'mouseup'])
      this.field.addEventListener(kind, (event) => event.stopPropagation());
    this.element = h(
      'div',
      { role: 'rowgroup', class: 'typing-overlay' },
      h('div', { role: 'row' }, h('div', { role: 'gridcell' }, this.field)),
    );
  }

  /**
   * A key was pressed in the grid. Returns whether it is for the field.
   * @param {KeyboardEvent} event
   */
  key(event) {
    const { grid } = this;
    const { changing } = grid.source;
    if (!changing || grid.length === 0) return false;
    // AltGr, which some letters need, looks like both.
    const isLetter = event.getModifierState('AltGraph') || !(event.ctrlKey || event.metaKey || event.altKey);
    const isFar = event.ctrlKey || event.metaKey;
    if (event.key === 'z' && isFar) {
      changing.undo();
    } else if ((event.key === 'Delete' || event.key === 'Backspace') && !isFar) {
      grid.eachSelected((position) => changing.put(position, null));
      grid.later();
    } else if (event.key === 'F2') {
      if (!this.open(grid.active)) return false;
    } else if (isLetter && (event.key.length === 1 || event.key === 'Process' || event.key === 'Dead')) {
      if (!changing.can(grid.active)) return false;
      this.begin(grid.active, '');
      return true;
    } else {
      return false;
    }
    event.preventDefault();
    return true;
  }

  /**
   * Lets the user change a value where it is. False: it needs more space, or can't be changed.
   * @param {CellPosition} position
   */
  open(position) {
    const { changing, row } = this.grid.source;
    if (!changing?.can(position) || changing.isLong(position)) return false;
    this.begin(position, plain(row(position.row)?.[position.column] ?? null));
    this.field.select();
    return true;
  }

  /**
   * @param {CellPosition} position
   * @param {string} text
   */
  begin(position, text) {
    const { grid, field } = this;
    this.position = position;
    this.before = text;
    field.value = text;
    field.setAttribute('aria-label', `New value of ${grid.source.columns[position.column]?.name ?? ''}`);
    this.element.style.transform = `translate(${grid.left(position.column)}px, ${grid.topOf(position.row)}px)`;
    field.style.width = `${Math.max(MIN_WIDTH, grid.widths[position.column] ?? 0)}px`;
    grid.element.append(this.element);
    field.focus({ preventScroll: true });
  }

  /** Other rows come: keeps what was typed so far. */
  finish() {
    if (!this.position) return;
    this.end(true);
    this.grid.element.focus({ preventScroll: true });
  }

  /** @param {KeyboardEvent} event */
  typed(event) {
    // Saving includes the value that is being typed.
    if (event.key === 's' && (event.ctrlKey || event.metaKey)) {
      this.finish();
      return;
    }
    event.stopPropagation();
    // Enter also ends a word that is being composed, as in Chinese.
    if (event.isComposing || !this.position) return;
    const { row, column } = this.position;
    const sign = event.shiftKey ? -1 : 1;
    if (event.key === 'Enter' && event.altKey) {
      // The dialog takes several lines.
      const { position } = this;
      this.end(true);
      this.grid.source.onopen?.(position);
    } else if (event.key === 'Escape') this.end(false);
    else if (event.key === 'Enter') this.end(true, { row: row + sign, column });
    else if (event.key === 'Tab') this.end(true, { row, column: column + sign });
    else return;
    event.preventDefault();
    this.grid.element.focus({ preventScroll: true });
  }

  /**
   * @param {boolean} isKept
   * @param {CellPosition} [next]
   */
  end(isKept, next) {
    const { position, field, grid } = this;
    if (!position) return;
    this.position = null;
    // Typed over a value, an empty text is one; left as it was, it is none.
    if (isKept && field.value !== this.before) grid.source.changing?.put(position, field.value);
    this.element.remove();
    if (next) grid.go(next, false);
    grid.later();
  }
}
