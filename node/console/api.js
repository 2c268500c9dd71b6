// The HTTP client. Every error says what happened and what to do.

import { ResponseParser } from './response.js';
import { json } from './value.js';

/** @typedef {import('./value.js').Value} Value */
/** @typedef {import('./response.js').ResultSink} ResultSink */
/** @typedef {import('./response.js').Summary} Summary */

/**
 * Who uses the page, and what this user may do.
 * @typedef {object} Session
 * @property {string} node
 * @property {string} name
 * @property {string} version
 * @property {boolean} has_users
 * @property {string | null} user
 * @property {string[]} permissions
 * @property {string[]} nodes addresses of all members
 * @property {boolean} has_archive snapshots can be read
 */

/** @typedef {'none' | 'weak' | 'linearizable' | 'strong'} Level */

/**
 * SQL to run.
 * @typedef {object} Work
 * @property {string} database
 * @property {string} sql
 * @property {Value[]} [params]
 * @property {boolean} [isScript] the text has several statements, each with a result of its own
 * @property {boolean} [isTransaction] all or nothing
 * @property {Level} [level]
 * @property {number} [timeout] in seconds
 * @property {AbortSignal} [signal]
 */

/** Parsing pauses after so many milliseconds, so that the page can do something else. */
const PARSE_SLICE = 12;
/** Bytes that are parsed between checks of the clock. */
const PARSE_CHUNK = 64 * 1024;
/** How long reads for the page itself may take, in seconds. */
const READ_TIMEOUT = 15;

/** A request that failed or was refused. */
export class Failure extends Error {
  /**
   * @param {string} message
   * @param {'unreachable' | 'denied' | 'no leader' | 'other'} kind
   */
  constructor(message, kind) {
    super(message);
    this.kind = kind;
    /** The HTTP status, if there was a response. */
    this.status = 0;
    /** The entry after which there are changes, if older ones were requested. @type {number | null} */
    this.oldest = null;
    /** Why an undo was refused, and in which table. */
    this.code = '';
    this.table = '';
    this.canForce = false;
  }
}

/**
 * An error's message.
 * @param {unknown} why
 */
export function reason(why) {
  return why instanceof Error ? why.message : String(why);
}

/**
 * @param {unknown} why
 */
export function isCancelled(why) {
  return why instanceof DOMException && why.name === 'AbortError';
}

/** Lets the browser draw and take input. */
export function yieldToBrowser() {
  return new Promise((resolve) => {
    setTimeout(resolve);
  });
}

/** Marks a request as the console's: if it is refused, the browser asks for no other password. */
export const CONSOLE_HEADER = { 'X-Quire-Console': '1' };

/** The node that the page came from. */
export class Api {
  constructor() {
    /** @type {Session} */
    this.session = {
      node: '',
      name: '',
      version: '',
      has_users: false,
      user: null,
      permissions: [],
      nodes: [],
      has_archive: false,
    };
    /** The log entry up to which reads see commits, if the page shows a snapshot. */
    this.at = '';
    /** Called when the node doesn't respond. */
    this.onunreachable = () => {};
  }

  /**
   * Whether the user has one of these permissions.
   * @param {...string} permissions
   */
  may(...permissions) {
    return ['all', ...permissions].some((one) => this.session.permissions.includes(one));
  }

  /** Finds out who uses the page. */
  async loadSession() {
    this.session = await this.json('/console/session');
    return this.session;
  }

  /**
   * One request. Anything but success is an error.
   * @param {string} path
   * @param {RequestInit} [options]
   * @returns {Promise<Response>}
   */
  async request(path, options = {}) {
    let response;
    try {
      response = await fetch(path, { ...options, headers: { ...CONSOLE_HEADER, ...options.headers } });
    } catch (why) {
      if (isCancelled(why)) throw why;
      this.onunreachable();
      throw new Failure(`The node at ${location.host} is not responding. Trying another node.`, 'unreachable');
    }
    if (!response.ok)
      throw await refusal(path, response.status, await response.text(), response.headers.get('retry-after'));
    return response;
  }

  /**
   * @param {string} path
   * @param {RequestInit} [options]
   * @returns {Promise<any>}
   */
  async json(path, options) {
    const response = await this.request(path, options);
    return response.json();
  }

  /**
   * Streams a response of newline-delimited JSON.
   * @param {string} path
   * @param {AbortSignal} signal
   * @returns {AsyncGenerator<any>}
   */
  async *lines(path, signal) {
    const { body } = await this.request(path, { signal });
    let rest = '';
    for await (const piece of /** @type {ReadableStream} */ (body).pipeThrough(new TextDecoderStream())) {
      const lines = (rest + piece).split('\n');
      rest = lines.pop() ?? '';
      for (const line of lines) yield JSON.parse(line, exactly);
    }
  }

  /**
   * Runs SQL and streams the results to `sink`.
   * @param {Work} work
   * @param {ResultSink} sink
   * @returns {Promise<Summary>}
   */
  async run(work, sink) {
    const query = new URLSearchParams({
      db: work.database,
      level: work.level ?? 'weak',
      timeout: `${work.timeout ?? 30}s`,
    });
    for (const flag of ['exact', 'blob_array', 'timings', 'raft_index']) query.set(flag, '');
    if (this.at) query.set('at', this.at);
    if (work.isScript) query.set('split', '');
    if (work.isTransaction) query.set('transaction', '');
    const kind = work.isScript ? 'text/plain; charset=utf-8' : 'application/json';
    const statement = [JSON.stringify(work.sql), ...(work.params ?? []).map(json)];
    // A user who may only read has a path for that, and snapshots are read-only.
    const path = this.may('execute') && !this.at ? '/db/request' : '/db/query';
    const response = await this.request(`${path}?${query}`, {
      method: 'POST',
      headers: { 'Content-Type': kind },
      body: work.isScript ? work.sql : `[[${statement.join(',')}]]`,
      signal: work.signal,
    });
    return read(response, sink);
  }

  /**
   * Runs statements in one transaction, with foreign keys enforced. Each must change a row, or none takes effect.
   * @param {string} database
   * @param {import('./browse.js').Statement[]} statements
   * @param {(query: import('./references.js').Query) => Promise<void>} [verify] runs first, and throws to roll back
   * @returns {Promise<{ index: bigint, rowid: bigint }>} the log entry, and the rowid of the last insert
   */
  async transaction(database, statements, verify) {
    const options = new URLSearchParams({ db: database, timeout: '5m', idle: '20s', foreign_keys: '' });
    const { id } = await this.json(`/tx?${options}`, { method: 'POST' });
    const send = async (/** @type {import('./browse.js').Statement[]} */ all, /** @type {ResultSink} */ sink) => {
      const body = `[${all.map(({ sql, params }) => `[${[JSON.stringify(sql), ...params.map(json)].join(',')}]`).join(',')}]`;
      const request = { method: 'POST', headers: { 'Content-Type': 'application/json' }, body };
      check(await read(await this.request(`/tx/${id}/request?exact&blob_array`, request), sink));
    };
    let rowid = 0n;
    const end = (/** @type {Summary} */ summary) => {
      check(summary);
      rowid = summary.last_insert_id ?? 0n;
      if (!summary.rows_affected)
        throw new Failure(
          'Nothing was saved: another client changed one of these rows, or the table ignored the change. Reload the table and try again.',
          'other',
        );
    };
    try {
      await verify?.(async (sql, params) => {
        /** @type {Value[][]} */
        const rows = [];
        await send([{ sql, params }], { columns: () => {}, row: (row) => rows.push(row), end: check });
        return rows;
      });
      await send(statements, { columns: () => {}, row: () => {}, end });
    } catch (why) {
      // If this fails too, the node rolls back after the idle timeout.
      await this.request(`/tx/${id}/rollback`, { method: 'POST' }).catch(() => {});
      throw explainForeignKey(why);
    }
    const { raft_index: index } = await this.json(`/tx/${id}/commit`, { method: 'POST' }).catch((why) => {
      throw explainForeignKey(why);
    });
    return { index: BigInt(index ?? 0), rowid };
  }

  /**
   * Rows for the page itself. Without a leader they come from the local replica.
   * @param {string} database
   * @param {string} sql
   * @param {Value[]} [params]
   * @param {AbortSignal} [signal]
   * @returns {Promise<Value[][]>}
   */
  async rows(database, sql, params = [], signal = undefined) {
    return (await this.result(database, sql, params, signal)).rows;
  }

  /**
   * The same with the names of their columns.
   * @param {string} database
   * @param {string} sql
   * @param {Value[]} params
   * @param {AbortSignal} [signal]
   */
  async result(database, sql, params, signal = undefined) {
    /** @type {string[]} */
    let names = [];
    /** @type {Value[][]} */
    let rows = [];
    /** @type {ResultSink} */
    const sink = { columns: (found) => (names = found), row: (row) => rows.push(row), end: check };
    const work = { database, sql, params, timeout: READ_TIMEOUT, signal };
    try {
      check(await this.run(work, sink));
    } catch (why) {
      if (!(why instanceof Failure && why.kind === 'no leader')) throw why;
      rows = [];
      check(await this.run({ ...work, level: 'none' }, sink));
    }
    return { names, rows };
  }
}

/**
 * Keeps integers that JSON.parse would round, where the browser provides their source text.
 * @param {string} _
 * @param {any} value
 * @param {{ source?: string }} [context]
 */
function exactly(_, value, context) {
  const isRounded = typeof value === 'number' && !Number.isSafeInteger(value) && /^-?\d+$/.test(context?.source ?? '');
  return isRounded ? BigInt(context?.source ?? 0) : value;
}

/**
 * Adds the way out to SQLite's message, which names neither the key nor the row.
 * @param {unknown} why
 */
function explainForeignKey(why) {
  if (!reason(why).includes('FOREIGN KEY constraint failed')) return why;
  return new Failure(
    'Nothing was changed: a foreign key constraint failed. Refer only to rows that exist, and change referencing rows first.',
    'other',
  );
}

/** @param {Summary} summary */
function check(summary) {
  if (summary.error) throw failed(summary.error);
}

/**
 * An error of SQL or of the request as a whole.
 * @param {string} message
 */
function failed(message) {
  return new Failure(message, /leader not found|no leader/.test(message) ? 'no leader' : 'other');
}

/**
 * @param {Response} response
 * @param {ResultSink} sink
 */
async function read(response, sink) {
  const parser = new ResponseParser(sink);
  const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
  const decoder = new TextDecoder();
  let began = performance.now();
  const cutOff = (/** @type {unknown} */ why) => {
    throw isCancelled(why) ? why : new Failure('The node closed the connection before sending all rows. Try again.', 'other');
  };
  try {
    for (;;) {
      const { done, value } = await reader.read().catch(cutOff);
      if (done) break;
      // What comes at once can be long, too.
      for (let from = 0; from < value.length; from += PARSE_CHUNK) {
        parser.take(decoder.decode(value.subarray(from, from + PARSE_CHUNK), { stream: true }));
        if (performance.now() - began > PARSE_SLICE) {
          await yieldToBrowser();
          began = performance.now();
        }
      }
    }
  } finally {
    // Nothing happens if it is at its end.
    reader.cancel().catch(() => {});
  }
  return parser.finish();
}

/** What is forbidden without a permission, by the beginning of the path. */
const REQUIRED_PERMISSIONS = [
  ['/db/backup', 'backup'],
  ['/apps/files', 'backup'],
  ['/db/load', 'load'],
  ['/db/revert/rows', 'query and execute'],
  ['/db/revert', 'load'],
  ['/db/diff', 'query'],
  ['/db/changes', 'query'],
  ['/db/query', 'query'],
  ['/db/list', 'query'],
  ['/db/request', 'query and execute'],
  ['/db/', 'execute'],
  ['/verify', 'leader-ops'],
  ['/leader', 'leader-ops'],
  ['/remove', 'remove'],
  ['/console', 'ui'],
  ['/', 'status'],
];

/**
 * Converts an error response to a `Failure`.
 * @param {string} path
 * @param {number} status
 * @param {string} text
 * @param {string | null} [retry] seconds to wait
 */
export async function refusal(path, status, text, retry = null) {
  if (status === 401 && text.includes('local-auth'))
    return new Failure('The login is no longer valid. Run `quire console` on a node for a new link.', 'denied');
  if (status === 401) {
    const permission = REQUIRED_PERMISSIONS.find(([begin]) => path.startsWith(/** @type {string} */ (begin)))?.[1];
    return new Failure(
      `Permission denied: this requires ${permission}. Ask an administrator to grant it (--auth).`,
      'denied',
    );
  }
  if (status === 429)
    return new Failure(`Too many failed logins. Try again in ${retry ?? 1} s.`, 'denied');
  let message = text.trim();
  let fields = null;
  try {
    const parsed = JSON.parse(message);
    fields = parsed;
    message = parsed.error ?? parsed.results?.find((/** @type {Summary} */ result) => result.error)?.error ?? message;
  } catch {
    /* A plain-text body is the message. */
  }
  const failure = failed(message || `The node returned HTTP ${status} for ${path.replace(/\?.*/, '')}.`);
  failure.oldest = fields?.oldest ?? null;
  failure.code = fields?.code ?? '';
  failure.table = fields?.table ?? '';
  failure.canForce = fields?.can_force === true;
  failure.status = status;
  return failure;
}
