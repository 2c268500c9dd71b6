// The editor: a plain text field, so that whatever a browser, a screen reader or an input method does with text works.
// Behind it lies the same text in colour; beside it, the lines of the statement that Ctrl+Enter runs are marked.

import { complete } from './complete.js';
import { fill, h } from './dom.js';
import { split, statementAt } from './split.js';
import { KEYWORDS, tokens } from './sql.js';

/** @typedef {import('./complete.js').Item} Item */
/** @typedef {import('./split.js').Span} Span */

/** Longer texts have no colours, so that typing stays quick. */
const MAX_COLOURED = 60_000;
/** More lines can't be undone when they are indented or commented out at once: browsers take the square of their number. */
const MAX_UNDONE = 300;
const INDENT = '  ';

export class Editor {
  /**
   * @param {() => import('./schema.js').Schema | null} schema what completion knows
   * @param {(text: string) => void} onchange
   */
  constructor(schema, onchange) {
    this.schema = schema;
    this.onchange = onchange;
    this.colours = h('pre', { class: 'colours', 'aria-hidden': 'true' });
    this.gutter = h('pre', { class: 'gutter', 'aria-hidden': 'true' });
    this.popup = h('ul', {
      class: 'popup',
      role: 'listbox',
      id: 'completions',
      'aria-label': 'Completions',
      hidden: true,
    });
    this.ruler = h('span', { class: 'ruler', 'aria-hidden': 'true' });
    this.field = h('textarea', {
      id: 'sql',
      class: 'sql',
      spellcheck: 'false',
      autocapitalize: 'off',
      autocomplete: 'off',
      wrap: 'off',
      'aria-label': 'SQL',
      'aria-autocomplete': 'list',
      'aria-controls': 'completions',
      'aria-describedby': 'sql-help',
      placeholder: 'SELECT …',
      oninput: () => this.typed(),
      onkeydown: (/** @type {KeyboardEvent} */ event) => this.key(event),
      onscroll: () => this.scroll(),
      onblur: () => this.close(),
      onclick: () => this.close(),
    });
    this.element = h(
      'div',
      { class: 'editor' },
      this.gutter,
      h('div', { class: 'sheet' }, this.colours, this.field, this.ruler, this.popup),
    );
    /** @type {Item[]} */
    this.items = [];
    this.chosen = 0;
    this.start = 0;
    /** After Escape, Tab leaves the field. */
    this.leaves = false;
    /** What `typed` has yet to draw. */
    this.isWaiting = false;
    /** What was typed last is a completion. */
    this.isAccepted = false;
    /** The statements of a text. @type {{ text: string, spans: Span[] }} */
    this.known = { text: '', spans: [] };
    this.drawn = '';
    document.addEventListener('selectionchange', () => {
      if (document.activeElement === this.field) this.mark();
    });
  }

  get text() {
    return this.field.value;
  }

  /** @param {string} text */
  show(text) {
    this.field.value = text;
    this.close();
    this.draw();
    this.field.scrollTo(0, 0);
  }

  get statements() {
    const { text } = this;
    if (this.known.text !== text) this.known = { text, spans: split(text) };
    return this.known.spans;
  }

  /** What is selected, or else the statement that the cursor is in. */
  current() {
    const { selectionStart: from, selectionEnd: to } = this.field;
    if (from !== to) return this.text.slice(from, to);
    const span = statementAt(this.text, from, this.statements);
    return span ? this.text.slice(span.start, span.end) : '';
  }

  /**
   * Types a text at the cursor, or over a range. The browser can undo it.
   * @param {string} text
   * @param {number} [from]
   * @param {number} [to]
   */
  insert(text, from = this.field.selectionStart, to = this.field.selectionEnd) {
    this.field.focus();
    this.field.setSelectionRange(from, to);
    // The one way to change a text field that can be undone.
    const isLong = lineOf(text, text.length) > MAX_UNDONE;
    const isDone =
      !isLong && (text === '' ? document.execCommand('delete') : document.execCommand('insertText', false, text));
    if (!isDone) {
      this.field.setRangeText(text, from, to, 'end');
      this.typed();
    }
  }

  typed() {
    this.onchange(this.text);
    // A browser may fire an event for each line of a long text.
    if (this.isWaiting) return;
    this.isWaiting = true;
    requestAnimationFrame(() => {
      this.isWaiting = false;
      this.draw();
      if (this.isAccepted) this.close();
      else this.offer(false);
      this.isAccepted = false;
    });
  }

  /** Redraws text and line numbers. */
  draw() {
    const text = this.text;
    const isColoured = text.length <= MAX_COLOURED;
    this.element.classList.toggle('plain', !isColoured);
    // Without a line behind the last line end, the layers would scroll apart.
    fill(this.colours, ...(isColoured ? coloured(text) : []), '\n');
    this.drawn = '';
    this.mark();
    this.scroll();
  }

  /** Marks the lines of the current statement. */
  mark() {
    const { selectionStart: from, selectionEnd: to } = this.field;
    const span = from === to ? statementAt(this.text, from, this.statements) : { start: from, end: to };
    const first = span ? lineOf(this.text, span.start) : -1;
    const last = span ? lineOf(this.text, Math.max(span.start, span.end - 1)) : -1;
    const lines = lineOf(this.text, this.text.length) + 1;
    const drawn = `${lines} ${first} ${last}`;
    if (drawn === this.drawn) return;
    this.drawn = drawn;
    const numbers = (/** @type {number} */ begin, /** @type {number} */ end) => {
      return Array.from({ length: Math.max(0, end - begin) }, (_, at) => begin + at + 1).join('\n');
    };
    if (first < 0) fill(this.gutter, numbers(0, lines));
    else {
      fill(this.gutter, numbers(0, first), h('b', {}, numbers(first, last + 1)), numbers(last + 1, lines));
    }
  }

  scroll() {
    this.colours.scrollTo(this.field.scrollLeft, this.field.scrollTop);
    this.gutter.scrollTo(0, this.field.scrollTop);
  }

  /** @param {KeyboardEvent} event */
  key(event) {
    const isPlain = !event.ctrlKey && !event.metaKey && !event.altKey;
    if (!this.popup.hidden && isPlain && this.choose(event)) {
      event.preventDefault();
      event.stopPropagation();
      return;
    }
    const { selectionStart: from, selectionEnd: to } = this.field;
    const line = this.text.lastIndexOf('\n', from - 1) + 1;
    if (event.key === ' ' && event.ctrlKey) {
      this.offer(true);
    } else if (event.key === 'Tab' && isPlain && !this.leaves) {
      if (from !== to || event.shiftKey) this.shift(event.shiftKey);
      else this.insert(INDENT);
    } else if (event.key === 'Enter' && isPlain && !event.isComposing) {
      this.insert(`\n${/^[ \t]*/.exec(this.text.slice(line, from))?.[0] ?? ''}`);
    } else if (event.key === '/' && (event.ctrlKey || event.metaKey)) {
      this.comment();
    } else {
      this.leaves = event.key === 'Escape' || (this.leaves && event.key === 'Shift');
      return;
    }
    event.preventDefault();
  }

  /**
   * Changes the selected lines.
   * @param {(lines: string[]) => string[]} change
   */
  lines(change) {
    const { selectionStart: from, selectionEnd: to } = this.field;
    const start = this.text.lastIndexOf('\n', from - 1) + 1;
    const next = this.text.indexOf('\n', Math.max(from, to - 1));
    const end = next < 0 ? this.text.length : next;
    const changed = change(this.text.slice(start, end).split('\n')).join('\n');
    if (changed === this.text.slice(start, end)) return;
    this.insert(changed, start, end);
    if (from !== to) this.field.setSelectionRange(start, start + changed.length);
  }

  /** @param {boolean} isBack */
  shift(isBack) {
    this.lines((lines) => lines.map((line) => (isBack ? line.replace(/^( {1,2}|\t)/, '') : INDENT + line)));
  }

  comment() {
    this.lines((lines) => {
      const isCommented = lines.every((line) => /^\s*(--|$)/.test(line));
      return lines.map((line) => (isCommented ? line.replace(/^(\s*)-- ?/, '$1') : `-- ${line}`));
    });
  }

  /**
   * Offers what can come next.
   * @param {boolean} isExplicit
   */
  offer(isExplicit) {
    const { selectionStart: from, selectionEnd: to } = this.field;
    const isTyping = from === to && this.text.length <= MAX_COLOURED;
    const found = isTyping ? complete(this.text, from, this.schema(), isExplicit) : null;
    if (!found) {
      this.close();
      return;
    }
    this.items = found.items;
    this.start = found.start;
    this.chosen = 0;
    fill(
      this.popup,
      ...found.items.map((item, at) =>
        h(
          'li',
          {
            role: 'option',
            id: `completion-${at}`,
            class: item.kind,
            onmousedown: (/** @type {MouseEvent} */ event) => {
              event.preventDefault();
              this.accept(at);
            },
          },
          h('span', {}, item.label),
          h('small', {}, item.detail),
        ),
      ),
    );
    this.popup.hidden = false;
    this.position();
    this.point(0);
  }

  /** Puts the list below the word that it completes. */
  position() {
    const line = this.text.lastIndexOf('\n', this.start - 1) + 1;
    this.ruler.textContent = this.text.slice(line, this.start);
    const style = getComputedStyle(this.field);
    const height = parseFloat(style.lineHeight);
    const top = parseFloat(style.paddingTop) + (lineOf(this.text, this.start) + 1) * height - this.field.scrollTop;
    const left = parseFloat(style.paddingLeft) + this.ruler.offsetWidth - this.field.scrollLeft;
    const most = this.field.clientWidth - this.popup.offsetWidth - 4;
    this.popup.style.left = `${Math.max(0, Math.min(left, most))}px`;
    this.popup.style.top = `${top}px`;
  }

  /** @param {number} at */
  point(at) {
    this.popup.children[this.chosen]?.removeAttribute('aria-selected');
    this.chosen = (at + this.items.length) % this.items.length;
    const option = this.popup.children[this.chosen];
    option?.setAttribute('aria-selected', 'true');
    option?.scrollIntoView({ block: 'nearest' });
    this.field.setAttribute('aria-activedescendant', `completion-${this.chosen}`);
  }

  /**
   * A key while there are completions.
   * @param {KeyboardEvent} event
   * @returns {boolean} whether it was for them
   */
  choose(event) {
    switch (event.key) {
      case 'ArrowDown':
        this.point(this.chosen + 1);
        return true;
      case 'ArrowUp':
        this.point(this.chosen - 1);
        return true;
      case 'Enter':
      case 'Tab':
        this.accept(this.chosen);
        return true;
      case 'Escape':
        this.close();
        return true;
      default:
        return false;
    }
  }

  /** @param {number} at */
  accept(at) {
    const item = this.items[at];
    this.close();
    if (!item) return;
    this.isAccepted = true;
    this.insert(item.text, this.start, this.field.selectionStart);
  }

  close() {
    this.popup.hidden = true;
    this.field.removeAttribute('aria-activedescendant');
  }
}

/**
 * The line of an offset, from 0.
 * @param {string} text
 * @param {number} position
 */
function lineOf(text, position) {
  let lines = 0;
  for (let at = text.indexOf('\n'); at >= 0 && at < position; at = text.indexOf('\n', at + 1)) lines += 1;
  return lines;
}

/**
 * SQL in colour.
 * @param {string} text
 * @returns {(Node | string)[]}
 */
export function coloured(text) {
  /** @type {(Node | string)[]} */
  const parts = [];
  let at = 0;
  for (const { kind, start, end } of tokens(text)) {
    const token = text.slice(start, end);
    const isPlain = kind === 'sign' || (kind === 'word' && !KEYWORDS.has(token.toUpperCase()));
    if (isPlain) continue;
    parts.push(text.slice(at, start), h('span', { class: `is-${kind}` }, token));
    at = end;
  }
  return [...parts, text.slice(at)];
}
