// Outside a transaction, `INSERT … RETURNING` commits after its last row, or else in `sqlite3_reset`, where a failure ends the
// process. So such a statement runs to completion before it returns its first row. For the hook, which needs the syntax of
// Node 12, and for the package quire-sqlite.
// @ts-check
"use strict";

/** Quoted text, a comment, or in group 1 a reserved word that no query has. It never backtracks. */
const TOKEN =
  /'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^\]]*|--[^\n]*|\/\*.*?(?:\*\/|$)|(?<![\w$:@\x80-\uffff])(into|update|delete)(?![\w$\x80-\uffff])/gis;

/** @param {unknown} sql */
function isReturning(sql) {
  if (typeof sql !== "string" || !/returning/i.test(sql)) return false;
  for (const token of sql.matchAll(TOKEN)) if (token[1]) return true;
  return false;
}

/** An integer, which shows whether the app reads bigints, and the result of `run` as text, which is never out of range. */
const COUNTERS = "SELECT 0, CAST(changes() AS TEXT), CAST(last_insert_rowid() AS TEXT)";

/** For each statement that writes and returns rows, a statement of `COUNTERS`. */
const returning = new WeakMap();

/**
 * Reads all of an iterator at the first `next`.
 * @param {any} rows
 */
function prefetching(rows) {
  const buffered = (function* () {
    yield* [...rows];
  })();
  const close = buffered.return;
  buffered.return = (value) => {
    rows.return();
    return close.call(buffered, value);
  };
  return buffered;
}

/**
 * For better-sqlite3 and node:sqlite. Call it before the app can replace the driver's methods.
 * @param {any} prototype The prototype of statements.
 */
exports.patchStatements = function patchStatements(prototype) {
  const { all, get: originalGet, iterate: originalIterate, run: originalRun } = prototype;
  /** @param {unknown[]} parameters */
  prototype.get = function get(...parameters) {
    return returning.has(this) ? all.apply(this, parameters)[0] : originalGet.apply(this, parameters);
  };
  const setBigInts = prototype.safeIntegers ? "safeIntegers" : "setReadBigInts";
  const originalSetBigInts = prototype[setBigInts];
  /** @param {unknown[]} parameters */
  prototype.run = function run(...parameters) {
    // better-sqlite3 knows whether a statement really has rows.
    if (!returning.has(this) || this.reader === false) return originalRun.apply(this, parameters);
    const readCounters = () => Object.values(originalGet.call(returning.get(this)));
    const hasBigInts = typeof readCounters()[0] === "bigint";
    // The driver's `run` ignores the rows, so no integer in them may be out of range.
    originalSetBigInts.call(this, true);
    try {
      all.apply(this, parameters);
    } finally {
      originalSetBigInts.call(this, hasBigInts);
    }
    const [, changes, id] = readCounters();
    const convert = hasBigInts ? BigInt : Number;
    return { changes: this.reader ? Number(changes) : convert(changes), lastInsertRowid: convert(id) };
  };
  /** @param {unknown[]} parameters */
  prototype[setBigInts] = function (...parameters) {
    if (returning.has(this)) originalSetBigInts.apply(returning.get(this), parameters);
    return originalSetBigInts.apply(this, parameters);
  };
  if (!originalIterate) return; // node:sqlite before 22.13
  /** @param {unknown[]} parameters */
  prototype.iterate = function iterate(...parameters) {
    const rows = originalIterate.apply(this, parameters);
    return returning.has(this) ? prefetching(rows) : rows;
  };
};

/**
 * Marks statements for `patchStatements`.
 * @param {any} connection A connection, or the prototype of all.
 */
exports.patchPrepare = function patchPrepare(connection) {
  const original = connection.prepare;
  /** @param {unknown[]} parameters */
  connection.prepare = function prepare(...parameters) {
    const statement = original.apply(this, parameters);
    if (isReturning(parameters[0])) {
      returning.set(statement, original.call(this, COUNTERS, ...parameters.slice(1)));
    }
    return statement;
  };
};

/**
 * For the asynchronous package sqlite3, whose methods take a callback as their last argument.
 * @param {any} prototype The prototype of its connections.
 */
exports.patchGet = function patchGet(prototype) {
  const { all, get: original } = prototype;
  /** @param {any[]} parameters */
  prototype.get = function get(...parameters) {
    if (!isReturning(parameters[0])) return original.apply(this, parameters);
    const callback = parameters[parameters.length - 1];
    if (typeof callback !== "function") return all.apply(this, parameters);
    /**
     * @this {unknown}
     * @param {unknown} error
     * @param {unknown[]} [rows]
     */
    function first(error, rows) {
      callback.call(this, error, rows && rows[0]);
    }
    return all.call(this, ...parameters.slice(0, -1), first);
  };
};
