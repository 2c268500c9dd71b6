// The view to write SQL in and run it. Statements run one after another, up to the first that fails, each as a request of
// its own, so that results come while they are read. What only lasts as long as a request, and what must be atomic,
// goes in one.

import { Failure, isCancelled, reason } from './api.js';
import { button, fill, h } from './dom.js';
import { notify } from './dialog.js';
import { Editor, coloured } from './editor.js';
import { Result, ResultView } from './result.js';
import { isEmpty, split } from './split.js';
import { changesSchema } from './sql.js';
import { canUndo, commitOf, undo } from './undo.js';
import { readWorkspace, readRecent, readSettings, remember, writeWorkspace, writeRecent, writeSettings } from './store.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./store.js').Sheet} Sheet */
/** @typedef {import('./api.js').Level} Level */

/** The text is written to the browser's storage so long after the last key, in milliseconds. */
const SAVE_DELAY = 300;
const TIMES = { 30: '30 s', 300: '5 min', 3600: '1 h' };
/** @type {[Level, string][]} */
const LEVELS = [
  ['weak', 'weak (leader)'],
  ['linearizable', 'linearizable'],
  ['strong', 'strong'],
  ['none', 'none (local replica)'],
];

export class QueryView {
  /** @param {App} app */
  constructor(app) {
    this.app = app;
    this.workspace = readWorkspace();
    this.editor = new Editor(
      () => app.schema,
      (text) => this.changed(text),
    );
    /** What runs now. @type {AbortController | null} */
    this.running = null;
    /** @type {Result[]} */
    this.results = [];
    /** @type {ResultView | null} */
    this.shown = null;
    this.timer = 0;

    this.sheets = h('div', { class: 'sheets', role: 'group', 'aria-label': 'Query tabs' });
    this.runButton = button('play', 'Run', () => this.run(this.editor.current()), {
      class: 'primary',
      title: 'Run the statement under the cursor, or the selection (Ctrl+Enter)',
    });
    this.allButton = button('playAll', 'Run all', () => this.run(this.editor.text), {
      title: 'Run all statements (Ctrl+Shift+Enter)',
    });
    this.planButton = button('plan', 'Plan', () => this.explain(), {
      title: 'Show the query plan (Ctrl+E)',
    });
    this.stopButton = button('stop', 'Cancel', () => this.cancel(), {
      hidden: true,
      title: 'Cancel the running query (Escape)',
    });
    this.transaction = h('input', { type: 'checkbox' });
    /** @type {HTMLSelectElement} */
    this.level = h(
      'select',
      { onchange: () => writeSettings({ level: /** @type {Level} */ (this.level.value) }) },
      ...LEVELS.map(([level, text]) => h('option', { value: level, selected: level === readSettings().level }, text)),
    );
    this.time = h(
      'select',
      {},
      ...Object.entries(TIMES).map(([seconds, text]) => h('option', { value: seconds }, text)),
    );
    this.tabs = h('div', { class: 'results', role: 'tablist', 'aria-label': 'Results' });
    this.output = h('div', { class: 'output' }, welcome());
    this.element = h(
      'div',
      { class: 'view query', onkeydown: (/** @type {KeyboardEvent} */ event) => this.key(event) },
      h('h1', { class: 'unseen' }, 'Query'),
      this.sheets,
      this.editor.element,
      h(
        'p',
        { id: 'sql-help', class: 'unseen' },
        'Ctrl+Enter runs the statement under the cursor. Escape, then Tab leaves the editor.',
      ),
      h(
        'div',
        { class: 'bar' },
        this.runButton,
        this.allButton,
        this.planButton,
        this.stopButton,
        app.api.may('execute') &&
          h(
            'label',
            { title: 'Run the statements in one transaction: if one fails, nothing is changed' },
            this.transaction,
            'Transaction',
          ),
        h('label', { title: 'Read consistency level' }, 'Consistency', this.level),
        h('label', { title: 'Time limit for each statement' }, 'Timeout', this.time),
        button('sql', 'Recent', () => this.showRecent(), { title: 'Recently run statements' }),
      ),
      this.tabs,
      this.output,
    );
    this.showSheets();
    this.editor.show(this.sheet.text);
    addEventListener('pagehide', () => this.save());
  }

  /** The text that is shown. @returns {Sheet} */
  get sheet() {
    return /** @type {Sheet} */ (
      this.workspace.sheets.find((sheet) => sheet.id === this.workspace.current) ?? this.workspace.sheets[0]
    );
  }

  /** @param {string} text */
  changed(text) {
    this.sheet.text = text;
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.save(), SAVE_DELAY);
  }

  save() {
    clearTimeout(this.timer);
    if (!writeWorkspace(this.workspace))
      notify('The query is too large for the browser’s storage and would be lost on reload. Save it elsewhere.', 'error');
  }

  showSheets() {
    const { sheets } = this.workspace;
    fill(
      this.sheets,
      ...sheets.map((sheet) => {
        const isShown = sheet.id === this.sheet.id;
        return h(
          'span',
          { class: 'sheet-tab' },
          h(
            'button',
            {
              type: 'button',
              class: 'name',
              'aria-current': isShown ? 'true' : null,
              title: 'Double-click to rename',
              onclick: () => this.turnTo(sheet.id),
              ondblclick: () => this.rename(sheet),
            },
            sheet.name,
          ),
          sheets.length > 1 && button('cross', `Close ${sheet.name}`, () => this.closeSheet(sheet), { bare: true }),
        );
      }),
      button('plus', 'New query', () => this.add(''), { bare: true }),
    );
  }

  /** @param {number} id */
  turnTo(id) {
    if (id === this.workspace.current) return;
    this.workspace.current = id;
    this.editor.show(this.sheet.text);
    this.save();
    this.showSheets();
  }

  /** @param {Sheet} sheet */
  rename(sheet) {
    const tab = [...this.sheets.querySelectorAll('.name')][this.workspace.sheets.indexOf(sheet)];
    const field = h('input', { value: sheet.name, 'aria-label': 'Name', maxlength: 60 });
    const end = () => {
      sheet.name = field.value.trim() || sheet.name;
      this.save();
      this.showSheets();
    };
    field.addEventListener('blur', end, { once: true });
    field.addEventListener('keydown', (event) => {
      if (event.key === 'Enter') field.blur();
      event.stopPropagation();
    });
    tab?.replaceWith(field);
    field.select();
  }

  /**
   * Adds a text and shows it.
   * @param {string} text
   * @param {string} [name]
   */
  add(text, name) {
    const { sheets } = this.workspace;
    const same = sheets.find((sheet) => sheet.text === text && text !== '');
    if (same) {
      this.turnTo(same.id);
      return;
    }
    // An empty one is as good as new.
    const empty = sheets.find((sheet) => sheet.text.trim() === '');
    const id = empty?.id ?? Math.max(...sheets.map((sheet) => sheet.id)) + 1;
    if (!empty) sheets.push({ id, name: `Query ${id}`, text });
    const sheet = /** @type {Sheet} */ (sheets.find((one) => one.id === id));
    sheet.text = text;
    sheet.name = name ?? sheet.name;
    this.workspace.current = id;
    this.editor.show(text);
    this.save();
    this.showSheets();
    this.editor.field.focus();
  }

  /** @param {Sheet} sheet */
  closeSheet(sheet) {
    const at = this.workspace.sheets.indexOf(sheet);
    this.workspace.sheets.splice(at, 1);
    if (sheet.text.trim() !== '') this.recent(sheet.text, 'Closed', false);
    if (this.workspace.current === sheet.id)
      this.workspace.current = /** @type {Sheet} */ (this.workspace.sheets[Math.max(0, at - 1)]).id;
    this.editor.show(this.sheet.text);
    this.save();
    this.showSheets();
  }

  /** @param {KeyboardEvent} event */
  key(event) {
    const isControl = event.ctrlKey || event.metaKey;
    if (isControl && event.key === 'Enter') this.run(event.shiftKey ? this.editor.text : this.editor.current());
    else if (isControl && event.key === 'e') this.explain();
    else if (event.key === 'Escape' && this.running) this.cancel();
    else return;
    event.preventDefault();
  }

  cancel() {
    this.running?.abort();
  }

  explain() {
    const [first] = split(this.editor.current());
    if (!first) return;
    const sql = this.editor.current().slice(first.start, first.end);
    this.run(`EXPLAIN QUERY PLAN ${sql.replace(/^\s*explain(\s+query\s+plan)?\b/i, '')}`);
  }

  /**
   * Runs the statements of a text. What ran before is cancelled, and its results are given up.
   * @param {string} text
   */
  async run(text) {
    const statements = split(text)
      .map(({ start, end }) => text.slice(start, end))
      .filter((sql) => !isEmpty(sql));
    if (statements.length === 0) {
      notify('Nothing to run. Enter a statement first.');
      return;
    }
    this.running?.abort();
    const running = new AbortController();
    this.running = running;
    this.save();
    this.results = [];
    this.stopButton.hidden = false;
    const isOneRequest = this.transaction.checked || (statements.length > 1 && statements.some(lastsOnlyForItsRequest));
    const isCurrent = () => this.running === running;
    try {
      if (isOneRequest) await this.runTogether(statements, running.signal);
      else await this.runEach(statements, running.signal);
    } finally {
      if (isCurrent()) {
        this.running = null;
        this.stopButton.hidden = true;
        this.showTabs();
      }
      if (statements.some(changesSchema)) this.app.readSchema();
    }
  }

  /**
   * Each as a request of its own.
   * @param {string[]} statements
   * @param {AbortSignal} signal
   */
  async runEach(statements, signal) {
    for (const [at, sql] of statements.entries()) {
      const result = this.expect(sql);
      await this.request(sql, false, signal, () => result);
      const left = statements.length - at - 1;
      if (result.state !== 'done') {
        if (left > 0 && result.summary.error)
          result.fail(`${result.summary.error}\nThe statements after this one (${left}) were not run.`);
        return;
      }
    }
  }

  /**
   * All as one request.
   * @param {string[]} statements
   * @param {AbortSignal} signal
   */
  async runTogether(statements, signal) {
    const results = [this.expect(/** @type {string} */ (statements[0]))];
    let at = -1;
    await this.request(statements.join('\n'), true, signal, (isNext) => {
      if (isNext) {
        at += 1;
        if (at > 0) results.push(this.expect(statements[at] ?? ''));
      }
      return /** @type {Result} */ (results[Math.max(0, at)]);
    });
  }

  /**
   * @param {string} sql
   * @returns {Result}
   */
  expect(sql) {
    const result = new Result(sql, () => {
      if (this.shown?.result === result) this.shown.update();
      if (this.results.includes(result)) this.showTabs();
    });
    this.results.push(result);
    this.showResult(result);
    return result;
  }

  /**
   * One request; `of` returns the current result, or starts the next one.
   * @param {string} sql
   * @param {boolean} isScript
   * @param {AbortSignal} signal
   * @param {(isNext: boolean) => Result} of
   */
  async request(sql, isScript, signal, of) {
    const full = new AbortController();
    const either = AbortSignal.any([signal, full.signal]);
    let isBetween = true;
    const now = () => {
      const result = of(isBetween);
      isBetween = false;
      return result;
    };
    const { database } = this.app;
    try {
      const summary = await this.app.api.run(
        {
          database,
          sql,
          isScript,
          isTransaction: this.transaction.checked && this.app.api.may('execute'),
          signal: either,
          level: /** @type {Level} */ (this.level.value),
          timeout: Number(this.time.value),
        },
        {
          columns: (columns, types) => now().begin(columns, types),
          row: (row) => {
            if (!now().add(row)) full.abort();
          },
          end: (one) => {
            now().end(one);
            isBetween = true;
          },
        },
      );
      if (summary.error && !of(false).summary.error) of(false).fail(summary.error);
      this.offerUndo(isScript ? this.results : [of(false)], isScript, commitOf(database, summary.raft_index));
    } catch (why) {
      const result = of(false);
      if (isCancelled(why)) {
        if (!full.signal.aborted) result.state = 'cancelled';
        result.end(
          result.state === 'cancelled' && !result.columns
            ? {
                error:
                  'Cancelled. A write may already have been committed; check before you retry.',
              }
            : {},
        );
      } else {
        const isLost =
          why instanceof Failure && why.kind === 'unreachable' && !/^\s*(select|values|explain)\b/i.test(sql);
        if (isLost) this.app.lost = sql;
        result.fail(
          isLost
            ? `${reason(why)} The statement may have been committed; check before you retry.`
            : reason(why),
        );
      }
    }
    const result = of(false);
    this.recent(sql, result.outcome, result.state !== 'done');
  }

  /**
   * Offers to undo what a request has changed.
   * @param {Result[]} results
   * @param {boolean} isScript unless it is all or nothing, it may have several commits
   * @param {import('./undo.js').UndoRange | null} commit
   */
  offerUndo(results, isScript, commit) {
    const hasChanged = results.some(({ summary, sql }) => summary.rows_affected || /^\s*drop\s/i.test(sql));
    const last = results[results.length - 1];
    if (!commit || !last || !hasChanged || (isScript && !this.transaction.checked) || !canUndo(this.app)) return;
    last.undo = () => undo(this.app, commit);
    last.grown();
  }

  /**
   * @param {string} sql
   * @param {string} outcome
   * @param {boolean} isError
   */
  recent(sql, outcome, isError) {
    remember({ sql, database: this.app.database, at: Date.now(), outcome, isError });
  }

  /** @param {Result} result */
  showResult(result) {
    this.shown = new ResultView(result);
    fill(this.output, this.shown.element);
    this.showTabs();
  }

  showTabs() {
    this.tabs.hidden = this.results.length < 2;
    if (this.tabs.hidden) return;
    const shown = this.shown?.result;
    fill(
      this.tabs,
      ...this.results.map((result, at) =>
        h(
          'button',
          {
            type: 'button',
            role: 'tab',
            'aria-selected': String(result === shown),
            class: result.summary.error ? 'failed' : '',
            title: result.sql.slice(0, 500),
            onclick: () => this.showResult(result),
          },
          `${at + 1} `,
          h('small', {}, result.outcome),
        ),
      ),
    );
  }

  /** Statements that were run, to be taken up again. */
  showRecent() {
    this.shown = null;
    const search = h('input', {
      type: 'search',
      placeholder: 'Filter',
      'aria-label': 'Filter the statements',
      oninput: () => list(),
    });
    const found = h('ul', { class: 'recent-statements' });
    const list = () => {
      const wanted = search.value.toLowerCase();
      const recent = readRecent().filter(({ sql }) => sql.toLowerCase().includes(wanted));
      fill(
        found,
        ...recent.map(({ sql, database, at, outcome, isError }) =>
          h(
            'li',
            {},
            h(
              'button',
              { type: 'button', title: 'Open in the editor', onclick: () => this.add(sql) },
              h('pre', {}, ...coloured(sql.slice(0, 1000))),
              h(
                'small',
                { class: isError ? 'error' : '' },
                `${new Date(at).toLocaleString()} · ${database} · ${outcome}`,
              ),
            ),
          ),
        ),
        recent.length === 0 && h('li', { class: 'faint' }, 'No statements.'),
      );
    };
    list();
    const clear = button('trash', 'Clear', () => {
      writeRecent([]);
      list();
    });
    fill(
      this.output,
      h(
        'section',
        { class: 'history', 'aria-label': 'Recent statements' },
        h('header', { class: 'bar' }, h('h2', {}, 'Recent statements'), search, clear),
        found,
      ),
    );
    this.tabs.hidden = true;
    search.focus();
  }
}

/**
 * Settings and temporary tables end with their request.
 * @param {string} sql
 */
function lastsOnlyForItsRequest(sql) {
  return /^\s*(pragma\s+\w+\s*[=(]|create\s+temp)/i.test(sql);
}

function welcome() {
  return h(
    'div',
    { class: 'empty' },
    h('p', {}, 'Results appear here.'),
    h(
      'p',
      { class: 'faint' },
      h('kbd', {}, 'Ctrl'),
      ' ',
      h('kbd', {}, 'Enter'),
      ' runs the statement under the cursor, ',
      h('kbd', {}, 'Ctrl'),
      ' ',
      h('kbd', {}, 'Space'),
      ' completes names.',
    ),
  );
}
