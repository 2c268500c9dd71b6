// A table of any length. Only the cells that can be seen are elements: rows and columns are redrawn as one scrolls.
// Cells are selected with the mouse or the keyboard, and copied as text that spreadsheets take. typing.js has the field in
// which a cell is changed.

import { fill, h, icon } from './dom.js';
import { clipboardText, tabSeparated } from './spreadsheet.js';
import { Typing } from './typing.js';
import { hex, kindOf, plain, size } from './value.js';

/** @typedef {import('./value.js').Value} Value */
/** @typedef {{ row: number, column: number }} CellPosition */
/** @typedef {{ column: number, isDown: boolean }} Order */
/** @typedef {{ name: string, type: string, isKey?: boolean }} Heading */

/**
 * What a grid shows, and its callbacks.
 * @typedef {object} Source
 * @property {string} label for screen readers
 * @property {Heading[]} columns
 * @property {() => number} length how many rows there are by now
 * @property {(row: number) => Value[] | undefined} row
 * @property {Order | null} [order] by which column the rows are sorted
 * @property {number} [first] the number of the first row, 1 by default
 * @property {(column: number) => void} [onsort]
 * @property {(position: CellPosition) => void} [onopen] Enter, or a double click
 * @property {string[]} [links] by column, the table whose rows its values name; empty if there is none
 * @property {(position: CellPosition) => void} [onfollow] goes to such a row
 * @property {Changing} [changing] if cells can be changed
 */

/**
 * The callbacks for editing cells.
 * @typedef {object} Changing
 * @property {(position: CellPosition) => boolean} can whether this cell can be changed
 * @property {(position: CellPosition) => boolean} isLong whether its value needs more space than a cell has
 * @property {(position: CellPosition) => boolean} isChanged
 * @property {(position: CellPosition, text: string | null) => void} put another value was typed; `null`: it is to be NULL
 * @property {() => void} undo takes the last change back
 */

const HEIGHT = 28;
/** The headings, as the style sheet has them. */
const HEADS = 30;
/** Browsers have no taller elements than some 17 million pixels; beyond this, scrolling skips rows. */
const MAX_HEIGHT = 12_000_000;
/** Rows that decide how wide columns are. */
const SAMPLE = 60;
const MIN_WIDTH = 56;
const MAX_WIDTH = 420;
const CHARACTER = 7.7;
/** Longer texts are cut in a cell. */
const MAX_CELL_LENGTH = 300;
/** More cells are not copied at once. */
const MAX_COPIED = 2_000_000;
/** The clipboard type for cells without the apostrophes that spreadsheets need. */
const EXACT_CELLS = 'application/x-quire-cells';

let grids = 0;

export class Grid {
  /** @param {Source} source */
  constructor(source) {
    this.source = source;
    grids += 1;
    this.id = `grid-${grids}`;
    this.head = h('div', { class: 'head', role: 'row', 'aria-rowindex': 1 });
    this.body = h('div', { class: 'body', role: 'rowgroup' });
    this.element = h(
      'div',
      {
        class: 'grid',
        role: 'grid',
        tabindex: 0,
        'aria-label': source.label,
        'aria-multiselectable': 'true',
        'aria-colcount': source.columns.length + 1,
        onscroll: () => this.later(),
        onkeydown: (/** @type {KeyboardEvent} */ event) => this.key(event),
        onmousedown: (/** @type {MouseEvent} */ event) => this.press(event),
        // Not `dblclick`: there is none where the first click had the cell redrawn.
        onmouseup: (/** @type {MouseEvent} */ event) => event.detail === 2 && this.open(this.positionOf(event)),
        oncopy: (/** @type {ClipboardEvent} */ event) => this.copy(event),
        onpaste: (/** @type {ClipboardEvent} */ event) => this.paste(event),
      },
      h('div', { class: 'heads', role: 'rowgroup' }, this.head),
      this.body,
    );
    /** @type {number[]} */
    this.widths = [];
    /** Where each column begins, and the last ends. @type {number[]} */
    this.lefts = [0];
    this.measured = -1;
    /** The cell with the focus, and the opposite corner of what is selected. */
    this.active = { row: 0, column: 0 };
    this.corner = this.active;
    this.isWaiting = false;
    this.typing = new Typing(this);
    new ResizeObserver(() => this.later()).observe(this.element);
    this.update();
  }

  get length() {
    return this.source.length();
  }

  /** Rows have come, or something else has changed. */
  update() {
    const sample = Math.min(this.length, SAMPLE);
    // The first rows decide; then the columns stay as they are.
    if (this.measured < sample) {
      this.measured = sample;
      this.widths = this.source.columns
        .map((column, at) => this.widths[at] ?? 0)
        .map((width, at) => Math.max(width, this.widthOf(at, sample)));
    }
    this.later();
  }

  /**
   * @param {number} column
   * @param {number} sample
   */
  widthOf(column, sample) {
    const heading = /** @type {Heading} */ (this.source.columns[column]);
    // The name is bold, and the type, or the arrow in its place, in smaller letters.
    let longest = heading.name.length * 1.1 + Math.max(heading.type.length * 0.9, 2) + 2;
    for (let row = 0; row < sample; row += 1) {
      longest = Math.max(longest, shown(this.source.row(row)?.[column] ?? null).length + 1);
    }
    return Math.round(Math.max(MIN_WIDTH, Math.min(MAX_WIDTH, longest * CHARACTER + 18)));
  }

  /** Draws before the next frame. */
  later() {
    if (this.isWaiting) return;
    this.isWaiting = true;
    requestAnimationFrame(() => {
      this.isWaiting = false;
      this.draw();
    });
  }

  /**
   * The number of a row, as it is shown.
   * @param {number} row
   */
  number(row) {
    return (row + (this.source.first ?? 1)).toLocaleString('en');
  }

  /** How wide the column with the numbers of the rows is. */
  get numbers() {
    return Math.max(44, this.number(this.length - 1).length * CHARACTER + 20);
  }

  /** Sizes the scrollable area for all rows and columns. */
  stretch() {
    this.lefts = [this.numbers];
    for (const width of this.widths) this.lefts.push(/** @type {number} */ (this.lefts[this.lefts.length - 1]) + width);
    const width = /** @type {number} */ (this.lefts[this.lefts.length - 1]);
    this.head.style.width = `${width}px`;
    this.body.style.width = `${width}px`;
    this.body.style.height = `${Math.min(this.length * HEIGHT, MAX_HEIGHT)}px`;
  }

  draw() {
    this.stretch();
    const { clientHeight, clientWidth, scrollLeft } = this.element;
    this.element.setAttribute('aria-rowcount', String(this.length + 1));
    const top = this.top;
    const first = Math.max(0, Math.floor(top / HEIGHT) - 2);
    const last = Math.min(this.length, Math.ceil((top + clientHeight) / HEIGHT) + 2);
    const columns = this.widths
      .map((_, at) => at)
      .filter((at) => {
        return this.left(at + 1) > scrollLeft && this.left(at) < scrollLeft + clientWidth;
      });
    fill(
      this.head,
      h('div', { class: 'cell number', role: 'columnheader' }, h('span', { class: 'unseen' }, 'Row')),
      ...columns.map((at) => this.heading(at)),
    );
    position(this.head.firstElementChild, 0, this.numbers);
    const shift = this.element.scrollTop - top;
    /** @type {HTMLElement[]} */
    const rows = [];
    for (let at = first; at < last; at += 1) {
      const row = this.row(at, columns);
      row.style.transform = `translateY(${at * HEIGHT + shift}px)`;
      rows.push(row);
    }
    fill(this.body, ...rows);
    const hasActive = this.active.row >= first && this.active.row < last && this.active.row < this.length;
    if (hasActive) this.element.setAttribute('aria-activedescendant', this.idOf(this.active));
    else this.element.removeAttribute('aria-activedescendant');
  }

  /** How far the rows are scrolled, in pixels of rows that are all as tall as they should be. */
  get top() {
    const height = this.length * HEIGHT;
    const { scrollTop, clientHeight } = this.element;
    if (height <= MAX_HEIGHT) return scrollTop;
    return scrollTop * ((height - clientHeight) / Math.max(1, MAX_HEIGHT - clientHeight));
  }

  /**
   * Where a row is, in pixels from the top of all that can be scrolled.
   * @param {number} row
   */
  topOf(row) {
    return HEADS + row * HEIGHT + this.element.scrollTop - this.top;
  }

  /** @param {number} column */
  left(column) {
    return this.lefts[column] ?? 0;
  }

  /** @param {CellPosition} position */
  idOf({ row, column }) {
    return `${this.id}-${row}-${column}`;
  }

  /** @param {number} at */
  heading(at) {
    const { name, type, isKey } = /** @type {Heading} */ (this.source.columns[at]);
    const order = this.source.order?.column === at ? this.source.order : null;
    const sort = order ? (order.isDown ? 'descending' : 'ascending') : 'none';
    const isSortable = !!this.source.onsort;
    const cell = h(
      'div',
      {
        class: `cell heading${isKey ? ' is-key' : ''}`,
        role: 'columnheader',
        'aria-colindex': at + 2,
        'data-column': at,
        'aria-sort': isSortable ? sort : null,
        title: `${name}${type ? `: ${type}` : ''}`,
      },
      h('span', { class: 'name' }, name),
      h('small', {}, order ? (order.isDown ? '▼' : '▲') : type.toLowerCase()),
      h('span', { class: 'edge', onmousedown: (/** @type {MouseEvent} */ event) => this.resize(event, at) }),
    );
    position(cell, this.left(at), this.widths[at] ?? 0);
    return cell;
  }

  /**
   * @param {number} at
   * @param {number[]} columns
   */
  row(at, columns) {
    const values = this.source.row(at) ?? [];
    const [from, to] = this.selected;
    const number = h('div', { class: 'cell number', role: 'rowheader' }, this.number(at));
    position(number, 0, this.numbers);
    const cells = columns.map((column) => {
      const value = values[column] ?? null;
      const isSelected = at >= from.row && at <= to.row && column >= from.column && column <= to.column;
      const isActive = at === this.active.row && column === this.active.column;
      const isChanged = !!this.source.changing?.isChanged({ row: at, column });
      const cell = h(
        'div',
        {
          id: this.idOf({ row: at, column }),
          class: `cell is-${kindOf(value)}${isActive ? ' active' : ''}${isChanged ? ' is-edited' : ''}`,
          role: 'gridcell',
          'aria-colindex': column + 2,
          'aria-selected': isSelected ? 'true' : null,
          'data-column': column,
        },
        shown(value),
        !!this.source.links?.[column] && value !== null && follow(this.source.links[column] ?? ''),
      );
      position(cell, this.left(column), this.widths[column] ?? 0);
      return cell;
    });
    return h('div', { class: 'row', role: 'row', 'aria-rowindex': at + 2, 'data-row': at }, number, ...cells);
  }

  /**
   * The corners of what is selected, the upper left first.
   * @returns {[CellPosition, CellPosition]}
   */
  get selected() {
    const { active, corner } = this;
    return [
      { row: Math.min(active.row, corner.row), column: Math.min(active.column, corner.column) },
      { row: Math.max(active.row, corner.row), column: Math.max(active.column, corner.column) },
    ];
  }

  /**
   * Goes to a cell.
   * @param {CellPosition} to
   * @param {boolean} isExtending what is selected goes up to there
   */
  go(to, isExtending) {
    const within = (/** @type {number} */ value, /** @type {number} */ end) => Math.max(0, Math.min(end - 1, value));
    this.active = { row: within(to.row, this.length), column: within(to.column, this.widths.length) };
    if (!isExtending) this.corner = this.active;
    this.reveal();
    this.later();
  }

  /** Scrolls to the active cell. */
  reveal() {
    this.stretch();
    const { row, column } = this.active;
    const { element } = this;
    const visibleHeight = element.clientHeight - HEIGHT;
    const height = this.length * HEIGHT;
    const scale = height <= MAX_HEIGHT ? 1 : (MAX_HEIGHT - element.clientHeight) / (height - element.clientHeight);
    if (row * HEIGHT < this.top) element.scrollTop = row * HEIGHT * scale;
    else if ((row + 1) * HEIGHT > this.top + visibleHeight) element.scrollTop = ((row + 1) * HEIGHT - visibleHeight) * scale;
    const [left, right] = [this.left(column), this.left(column + 1)];
    if (left - this.numbers < element.scrollLeft) element.scrollLeft = left - this.numbers;
    else if (right > element.scrollLeft + element.clientWidth) element.scrollLeft = right - element.clientWidth;
  }

  /** @param {KeyboardEvent} event */
  key(event) {
    const { row, column } = this.active;
    const page = Math.max(1, Math.floor(this.element.clientHeight / HEIGHT) - 2);
    const isFar = event.ctrlKey || event.metaKey;
    /** @type {Record<string, CellPosition>} */
    const moves = {
      ArrowDown: { row: row + 1, column },
      ArrowUp: { row: row - 1, column },
      ArrowRight: { row, column: column + 1 },
      ArrowLeft: { row, column: column - 1 },
      PageDown: { row: row + page, column },
      PageUp: { row: row - page, column },
      Home: { row: isFar ? 0 : row, column: 0 },
      End: { row: isFar ? this.length : row, column: this.widths.length },
    };
    const to = moves[event.key];
    if (to && !event.altKey) {
      this.go(to, event.shiftKey);
    } else if (event.key === 'a' && isFar) {
      this.corner = { row: 0, column: 0 };
      this.active = { row: this.length - 1, column: this.widths.length - 1 };
      this.later();
    } else if (event.code === 'KeyS' && event.altKey && !isFar) {
      this.source.onsort?.(column);
    } else if (this.typing.key(event)) {
      // Only the field gets the key, so that `?` doesn't open the help.
      event.stopPropagation();
      return;
    } else if (event.key === 'Enter' && isFar) {
      this.source.onfollow?.(this.active);
    } else if (event.key === 'Enter' && event.altKey) {
      if (this.length > 0) this.source.onopen?.(this.active);
    } else if (event.key === 'Enter') {
      this.open(this.active);
    } else if (event.key === 's' && !isFar && !event.altKey) {
      this.source.onsort?.(column);
    } else {
      return;
    }
    event.preventDefault();
  }

  /**
   * The cell that an event is about.
   * @param {Event} event
   * @returns {CellPosition | null}
   */
  positionOf(event) {
    const cell = event.target instanceof Element ? event.target.closest('[data-column]') : null;
    const row = cell?.closest('[data-row]');
    if (!(cell instanceof HTMLElement) || !(row instanceof HTMLElement)) return null;
    return { row: Number(row.dataset.row), column: Number(cell.dataset.column) };
  }

  /** @param {MouseEvent} event */
  press(event) {
    const heading = event.target instanceof Element ? event.target.closest('.heading') : null;
    if (heading instanceof HTMLElement) {
      if (event.button === 0) this.source.onsort?.(Number(heading.dataset.column));
      return;
    }
    const from = this.positionOf(event);
    if (!from || event.button !== 0) return;
    if (event.target instanceof Element && event.target.closest('.follow')) {
      this.source.onfollow?.(from);
      return;
    }
    this.go(from, event.shiftKey);
    const drag = (/** @type {MouseEvent} */ moved) => {
      const to = this.positionOf(moved);
      if (to && (to.row !== this.active.row || to.column !== this.active.column)) this.go(to, true);
    };
    this.element.addEventListener('mousemove', drag);
    addEventListener('mouseup', () => this.element.removeEventListener('mousemove', drag), { once: true });
  }

  /** @param {CellPosition | null} at */
  open(at) {
    if (at && at.row < this.length && !this.typing.open(at)) this.source.onopen?.(at);
  }

  /**
   * Calls `take` with each selected cell that can be changed.
   * @param {(position: CellPosition) => void} take
   */
  eachSelected(take) {
    const [from, to] = this.selected;
    for (let row = from.row; row <= Math.min(to.row, this.length - 1); row += 1) {
      for (let column = from.column; column <= to.column; column += 1) {
        if (this.source.changing?.can({ row, column })) take({ row, column });
      }
    }
  }

  /**
   * Takes cells from a spreadsheet.
   * @param {ClipboardEvent} event
   */
  paste(event) {
    const { changing } = this.source;
    const text = event.clipboardData?.getData(EXACT_CELLS) || event.clipboardData?.getData('text/plain');
    if (!changing || !text || this.length === 0) return;
    event.preventDefault();
    const lines = cellsOf(text);
    const [from] = this.selected;
    const [line] = lines;
    if (lines.length === 1 && line?.length === 1) {
      this.eachSelected((cell) => changing.put(cell, line[0] ?? ''));
    } else {
      lines.forEach((cells, down) =>
        cells.forEach((cell, right) => {
          const at = { row: from.row + down, column: from.column + right };
          if (at.row < this.length && at.column < this.widths.length && changing.can(at)) changing.put(at, cell);
        }),
      );
    }
    this.later();
  }

  /**
   * Makes a column wider or narrower.
   * @param {MouseEvent} event
   * @param {number} column
   */
  resize(event, column) {
    event.preventDefault();
    event.stopPropagation();
    const width = (this.widths[column] ?? 0) - event.clientX;
    const drag = (/** @type {MouseEvent} */ moved) => {
      this.widths[column] = Math.max(MIN_WIDTH, width + moved.clientX);
      this.later();
    };
    addEventListener('mousemove', drag);
    addEventListener('mouseup', () => removeEventListener('mousemove', drag), { once: true });
  }

  /** @param {ClipboardEvent} event */
  copy(event) {
    if (this.length === 0) return;
    const [from, to] = this.selected;
    const last = Math.min(to.row, from.row + Math.floor(MAX_COPIED / (to.column - from.column + 1)));
    const rows = Array.from({ length: last - from.row + 1 }, (_, at) =>
      (this.source.row(from.row + at) ?? []).slice(from.column, to.column + 1),
    );
    event.clipboardData?.setData('text/plain', clipboardText(rows));
    event.clipboardData?.setData(EXACT_CELLS, tabSeparated(rows, plain));
    event.preventDefault();
  }
}

/**
 * What is pressed in a cell to see the row that it names. The keyboard has Ctrl+Enter for it.
 * @param {string} table
 */
function follow(table) {
  return h(
    'span',
    { class: 'follow', title: `Go to the referenced row in ${table} (Ctrl+Enter)`, 'aria-hidden': 'true' },
    icon('chevron'),
  );
}

/**
 * The cells of a text from a spreadsheet, or from `tabSeparated`.
 * @param {string} text
 */
export function cellsOf(text) {
  /** @type {string[][]} */
  const lines = [[]];
  // A quoted cell may have tabs and line ends.
  for (const [, cell = '', end] of text
    .replace(/\r\n?/g, '\n')
    .matchAll(/("(?:[^"]|"")*"(?=[\t\n]|$)|[^\t\n]*)(\t|\n|$)/g)) {
    const isQuoted = cell.length > 1 && cell.startsWith('"') && cell.endsWith('"');
    lines[lines.length - 1]?.push(isQuoted ? cell.slice(1, -1).replaceAll('""', '"') : cell);
    if (end === '\n') lines.push([]);
    if (end === '') break;
  }
  // The last line has an end, too.
  const last = lines[lines.length - 1];
  if (lines.length > 1 && last?.length === 1 && last[0] === '') lines.pop();
  return lines;
}

/**
 * @param {Element | null} cell
 * @param {number} left
 * @param {number} width
 */
function position(cell, left, width) {
  if (!(cell instanceof HTMLElement)) return;
  cell.style.left = `${left}px`;
  cell.style.width = `${width}px`;
}

/**
 * A value in a cell. NULL and BLOB are styled by the style sheet, so that no text can be mistaken for them.
 * @param {Value} value
 */
export function shown(value) {
  if (value === null) return 'NULL';
  if (value instanceof Uint8Array)
    return `BLOB ${size(value.length)}${value.length > 0 ? ` · ${hex(value, 8)}${value.length > 8 ? '…' : ''}` : ''}`;
  const text = plain(typeof value === 'string' ? value.slice(0, MAX_CELL_LENGTH + 1) : value);
  const line = text.replace(/\r?\n|\r/g, '↵').replaceAll('\t', '⇥');
  return line.length > MAX_CELL_LENGTH ? `${line.slice(0, MAX_CELL_LENGTH)}…` : line;
}
