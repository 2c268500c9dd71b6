// The History view: a database's commits, their changes, and undo, fork and restore.

import { Failure, reason } from './api.js';
import { differenceList, describeCounts } from './differences.js';
import { button, fill, h, icon } from './dom.js';
import { recentCommits } from './feed.js';
import { formatTime, forkSnapshot } from './snapshot.js';
import { restore } from './restore.js';
import { formatSearch, isLargeDeletion, matches, parseSearch, searchForm } from './search.js';
import { canUndo, rangeOf, undo } from './undo.js';
import { count } from './value.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./differences.js').Counts} Counts */
/** @typedef {import('./differences.js').Difference} Difference */
/** `differences`: from the change feed. @typedef {{ index: number, commit_timestamp: number, tables: Counts[], dropped?: boolean, differences?: Difference[] }} Commit */

/** Commits that are listed at a time. */
const PAGE = 50;
/** Commits that a search reads in one request: the node's maximum. */
const SEARCH_PAGE = 1000;
/** Tables that are named beside a commit. */
const NAMED = 3;
/** Rows of a table that are shown. */
const ROWS = 100;

export class HistoryView {
  /**
   * @param {App} app
   * @param {string} query the filters, from the URL
   */
  constructor(app, query) {
    this.app = app;
    this.database = app.database;
    this.search = parseSearch(query);
    /** Those that match, the newest first. @type {Commit[]} */
    this.commits = [];
    /** The `to` of the next page; empty at the start of the history or of the time range. */
    this.cursor = '';
    this.scanned = 0;
    /** @type {Commit | null} */
    this.chosen = null;
    /** Up to where changes are shown: the entry of a later commit, or `now`. */
    this.until = '';
    /** With a row key filter: whether the details and their undo cover only that row. */
    this.isRowOnly = true;
    this.running = new AbortController();
    this.list = h('ol', { class: 'commits', onkeydown: (/** @type {KeyboardEvent} */ event) => this.key(event) });
    this.status = h('span', { class: 'faint', role: 'status' });
    this.stop = button('stop', 'Stop', () => this.running.abort(), { hidden: true });
    this.earlier = button('chevron', 'Load older', () => this.readOlder(), { hidden: true });
    this.detail = h('section', { class: 'detail', 'aria-label': 'Commit details' });
    this.hasArchive = app.api.session.has_archive;
    this.note = h('div', { class: 'note', hidden: true });
    const tables = (app.schema?.relations ?? []).filter(({ type, isShadow }) => type === 'table' && !isShadow);
    const names = tables.map(({ name }) => name);
    this.element = h(
      'div',
      { class: 'view history-view' },
      h(
        'header',
        { class: 'bar title' },
        icon('history'),
        h('h1', {}, `History of ${app.database}`),
        button('refresh', 'Reload', () => this.load(), { bare: true }),
      ),
      searchForm(this.search, names, this.hasArchive, (search) => {
        this.search = search;
        const params = formatSearch(search);
        history.replaceState(null, '', `#history/${encodeURIComponent(this.database)}${params && `?${params}`}`);
        this.load();
      }),
      this.note,
      h('div', { class: 'bar progress' }, this.status, this.stop),
      h('div', { class: 'columns' }, h('div', { class: 'timeline' }, this.list, this.earlier), this.detail),
    );
    this.load();
  }

  close() {
    this.running.abort();
  }

  /** Cancels the running request, and returns the signal for the next one. */
  restart() {
    this.running.abort();
    this.running = new AbortController();
    return this.running.signal;
  }

  /** Lists the newest commits that match the filters. */
  async load() {
    this.commits = [];
    this.chosen = null;
    this.scanned = 0;
    this.draw();
    fill(this.detail);
    // The last second counts in full.
    const end = Date.parse(this.search.to) + 999;
    this.cursor = end < Date.now() ? `@${end / 1000}` : 'now';
    await (this.hasArchive ? this.readOlder() : this.readFeed());
  }

  /** Without an archive, lists what the change feed has. */
  async readFeed() {
    const signal = this.restart();
    const database = this.app.databases.find(({ name }) => name === this.database);
    fill(this.status, 'Loading…');
    try {
      const found = database && (await recentCommits(this.app.api, database, signal));
      if (signal.aborted) return;
      fill(this.note, ...withoutArchive(!!found));
      this.note.hidden = false;
      this.append(found ?? []);
      fill(this.status, !!found && `${count(this.commits.length, 'commit')}.`);
    } catch (why) {
      if (!signal.aborted) fill(this.status, h('span', { class: 'error' }, reason(why)));
    }
  }

  /** Reads backwards, page by page, until it has a page of matches, reaches the start or is stopped. */
  async readOlder() {
    const signal = this.restart();
    const isFiltered = formatSearch(this.search) !== '';
    const goal = this.commits.length + PAGE;
    const found = () =>
      isFiltered
        ? `${count(this.commits.length, 'match', 'matches')} in ${count(this.scanned, 'commit')}`
        : count(this.commits.length, 'commit');
    this.earlier.hidden = true;
    this.stop.hidden = !isFiltered;
    let error = '';
    try {
      fill(this.status, isFiltered ? 'Searching…' : 'Loading…');
      const first = await this.entryBefore(this.search.from, signal);
      while (this.cursor !== '' && this.commits.length < goal) {
        await this.readPage(isFiltered ? SEARCH_PAGE : PAGE, first, signal);
        if (isFiltered) fill(this.status, `Searching… ${found()} so far.`);
      }
    } catch (why) {
      if (!signal.aborted) error = reason(why);
    }
    if (signal !== this.running.signal) return;
    this.stop.hidden = true;
    this.earlier.hidden = this.cursor === '';
    fill(this.earlier, icon('chevron'), error ? 'Retry' : isFiltered ? 'Search older' : 'Load older');
    const rest = this.cursor === '' ? (isFiltered ? 'Search complete.' : '') : 'Older commits were not searched.';
    fill(
      this.status,
      signal.aborted && 'Stopped. ',
      `${found()}. `,
      error ? h('span', { class: 'error' }, error) : isFiltered && rest,
    );
  }

  /**
   * The last log entry before a time; 0 if the history starts later.
   * @param {string} time
   * @param {AbortSignal} signal
   */
  async entryBefore(time, signal) {
    if (time === '') return 0;
    const to = Date.parse(time) < Date.now() ? `@${Math.max(0, Date.parse(time) - 1) / 1000}` : 'now';
    let index = 0;
    try {
      const query = new URLSearchParams({ db: this.database, last: '1', to });
      for await (const line of this.app.api.lines(`/db/changes?${query}&counts`, signal)) index = line.index ?? 0;
    } catch (why) {
      // Without this bound the search is only slower: commits are also filtered by their time.
      if (!(why instanceof Failure)) throw why;
    }
    return index;
  }

  /**
   * Reads the page at the cursor, and moves the cursor back.
   * @param {number} size
   * @param {number} first the entry at which to stop
   * @param {AbortSignal} signal
   */
  async readPage(size, first, signal) {
    // Tables are filtered here: the node refuses a name that didn't exist during the page.
    const query = new URLSearchParams({ db: this.database, last: String(size), to: this.cursor });
    for (const part of this.rowKey ?? []) query.append('key', part);
    /** @type {Commit[]} */
    const page = [];
    let end = null;
    for await (const line of this.app.api.lines(`/db/changes?${query}&counts`, signal)) {
      if (line.error) throw new Error(line.error);
      if (line.tables) page.push({ ...line, tables: line.tables.filter((/** @type {Counts} */ one) => this.app.isOwn(one)) });
      else end = line;
    }
    signal.throwIfAborted();
    if (!end) throw new Error('The node closed the connection before the end of the page.');
    // The node lists only the commits that match a key; each of the others has at least one entry.
    this.scanned += this.rowKey ? Math.min(size, end.index - end.from) : page.length;
    this.cursor = end.from <= first || String(end.from) === this.cursor ? '' : String(end.from);
    this.append(page.reverse());
  }

  /** The values of the row key filter. Only a composite key is split at commas. */
  get rowKey() {
    const { table, key } = this.search;
    if (key === '') return null;
    const relation = this.app.schema?.relations.find(({ name }) => name.toLowerCase() === table.toLowerCase());
    const isComposite = (relation?.columns.filter(({ isKey }) => isKey).length ?? 0) > 1;
    return isComposite ? key.split(',').map((part) => part.trim()) : [key];
  }

  /**
   * Lists those of some older commits that match, and selects the first match.
   * @param {Commit[]} commits
   */
  append(commits) {
    const found = commits.filter((commit) => matches(commit, this.search));
    if (found.length === 0) return;
    this.commits.push(...found);
    this.draw();
    if (!this.chosen && found[0]) this.choose(found[0]);
  }

  draw() {
    let day = '';
    const items = this.commits.flatMap((commit) => {
      const date = new Date(commit.commit_timestamp);
      const today = date.toLocaleDateString(undefined, { dateStyle: 'full' });
      const heading = today !== day && h('li', { class: 'day' }, today);
      day = today;
      const item = h(
        'li',
        {},
        h(
          'button',
          {
            type: 'button',
            'aria-current': commit === this.chosen ? 'true' : null,
            class: commit.dropped || commit.tables.some(isLargeDeletion) ? 'large-deletion' : null,
            'data-index': commit.index,
            onclick: () => this.choose(commit, true),
          },
          h('time', { datetime: date.toISOString() }, date.toLocaleTimeString()),
          h('span', {}, ...summary(commit)),
        ),
      );
      return heading ? [heading, item] : [item];
    });
    fill(this.list, ...items);
  }

  /** @param {KeyboardEvent} event */
  key(event) {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    const buttons = [...this.list.querySelectorAll('button')];
    const at = buttons.indexOf(/** @type {HTMLButtonElement} */ (event.target));
    const next = buttons[at + (step ?? 0)];
    if (!step || !next) return;
    event.preventDefault();
    next.focus();
  }

  /**
   * Shows what a commit has done.
   * @param {Commit} commit
   * @param {boolean} [isExplicit] the user wants to see it
   */
  async choose(commit, isExplicit = false) {
    this.chosen = commit;
    this.until = '';
    for (const item of this.list.querySelectorAll('button')) {
      if (item.dataset.index === String(commit.index)) item.setAttribute('aria-current', 'true');
      else item.removeAttribute('aria-current');
    }
    await this.showDetail();
    // On a phone it is below the list.
    if (isExplicit && this.detail.offsetTop > this.list.offsetTop) this.detail.scrollIntoView({ block: 'start' });
  }

  async showDetail() {
    const commit = /** @type {Commit} */ (this.chosen);
    const { app } = this;
    const heading = h('h2', {}, formatTime(commit.commit_timestamp), ' ', h('small', {}, `log entry ${commit.index}`));
    if (commit.differences) {
      fill(this.detail, heading, h('div', { class: 'differences' }, ...differenceList(commit.differences, null)));
      return;
    }
    const later = this.commits.slice(0, this.commits.indexOf(commit));
    /** @type {HTMLSelectElement} */
    const until = h(
      'select',
      {
        onchange: () => {
          this.until = until.value;
          this.showDetail();
          this.detail.querySelector('select')?.focus();
        },
      },
      h('option', { value: '' }, 'in this commit'),
      h('option', { value: 'now', selected: this.until === 'now' }, 'from this commit until now'),
      ...later.map(({ index, commit_timestamp: time }) =>
        h('option', { value: index, selected: this.until === String(index) }, `until ${formatTime(time)}`),
      ),
    );
    /** @type {import('./undo.js').UndoRange} */
    const range = { database: this.database, from: String(commit.index - 1), to: this.until || String(commit.index) };
    if (this.rowKey && this.isRowOnly) {
      const { table } = this.search;
      range.key = this.rowKey;
      range.tables = table === '' ? commit.tables.map((one) => one.table) : [table];
    }
    const toggleRowOnly = () => {
      this.isRowOnly = !this.isRowOnly;
      this.showDetail();
    };
    const rowOnly =
      !!this.rowKey &&
      h('label', {}, h('input', { type: 'checkbox', checked: this.isRowOnly, onchange: toggleRowOnly }), `Only row ${this.search.key}`);
    const mostly = commit.tables.find(({ schema }) => schema !== 'created')?.table;
    const found = h('div', { class: 'differences' }, h('p', { class: 'faint', role: 'status' }, 'Loading…'));
    const isUndoable = canUndo(app);
    const undoAll = button('undo', 'Undo…', () => undo(app, range), { class: 'primary', disabled: true });
    const side = h('select', {}, h('option', { value: -1 }, 'before this commit'), h('option', { value: 0 }, 'after this commit'));
    const snapshot = () => ({
      index: String(commit.index + Number(side.value)),
      time: commit.commit_timestamp + Number(side.value),
    });
    const snapshotActions = h(
      'footer',
      { class: 'bar' },
      h('label', {}, `Snapshot of ${this.database}`, side),
      button('table', 'Browse', () => app.setSnapshot(snapshot(), mostly)),
      app.api.may('load') && button('copy', 'Fork…', () => forkSnapshot(app, snapshot())),
      app.api.may('load') &&
        button('history', 'Restore…', () =>
          restore(app, { database: this.database, index: snapshot().index, when: formatTime(snapshot().time) }),
        ),
    );
    fill(
      this.detail,
      heading,
      h('div', { class: 'bar' }, h('label', {}, 'Changes', until), rowOnly, isUndoable && undoAll),
      found,
      snapshotActions,
    );
    try {
      const { differences } = await app.api.json(`/db/diff?${rangeOf(range)}&paired&limit=${ROWS}`);
      const one = isUndoable
        ? (/** @type {string} */ table, /** @type {string[] | null} */ key) =>
            undo(app, { ...range, tables: [table], key: key ?? range.key })
        : null;
      const own = /** @type {Difference[]} */ (differences).filter((table) => app.isOwn(table));
      fill(found, ...differenceList(own, one));
      undoAll.disabled = differences.length === 0;
    } catch (why) {
      const isFirst = why instanceof Failure && why.status === 404;
      snapshotActions.hidden = isFirst;
      undoAll.hidden = isFirst;
      fill(
        found,
        isFirst
          ? h('p', {}, 'This is the first commit in the history; there is no earlier state.')
          : h('p', { class: 'error' }, reason(why)),
      );
    }
  }
}

/**
 * What a commit has done, in a line.
 * @param {Commit} commit
 */
function summary({ tables, dropped }) {
  if (dropped) return ['Database dropped'];
  if (tables.length === 0) return [h('span', { class: 'faint' }, 'No rows changed')];
  // Large deletions come first, so that they are never among the unnamed.
  const sorted = [...tables.filter(isLargeDeletion), ...tables.filter((table) => !isLargeDeletion(table))];
  const named = sorted.slice(0, NAMED).map((table) => {
    const isLarge = isLargeDeletion(table);
    return h('span', { class: isLarge ? 'error' : null }, isLarge && icon('warning'), h('b', {}, table.table), ` ${describeCounts(table)}`);
  });
  const more = tables.length - NAMED;
  return more > 0 ? [...named, h('span', { class: 'faint' }, `and ${more} more`)] : named;
}

/**
 * How to have a history.
 * @param {boolean} hasFeed
 */
function withoutArchive(hasFeed) {
  return [
    h(
      'p',
      {},
      hasFeed
        ? 'Showing recent commits from this node’s change feed. To undo them or see older ones, the cluster needs an archive.'
        : 'No history is available: the cluster needs an archive.',
    ),
    h(
      'p',
      {},
      'Start its nodes with ',
      h('code', {}, '--archive file:///DIRECTORY'),
      ' (a directory that all nodes share) or ',
      h('code', {}, '--archive s3://BUCKET'),
      '. From then on, every commit can be viewed and undone here.',
    ),
  ];
}
