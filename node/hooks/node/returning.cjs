// Outside a transaction, `INSERT … RETURNING` commits after its last row, or else in `sqlite3_reset`, whose error the drivers
// ignore. So such a statement runs to completion before it returns its first row. For the hook, which needs the syntax of
// Node 12, and for the package quire-sqlite.
// @ts-check
"use strict";

/** Matches every statement that writes and returns rows. A query that matches by accident is merely read at once. */
const RETURNING = /^(?!\s*select\b)(?=.*\breturning\b).*\b(?:insert|replace|update|delete)\b/is;
/** @param {unknown} sql */
const isReturning = (sql) => typeof sql === "string" && RETURNING.test(sql);

/**
 * @this {any}
 * @param {unknown[]} parameters
 */
function get(...parameters) {
  return this.all(...parameters)[0];
}

/**
 * @this {any}
 * @param {unknown[]} parameters
 */
function* iterate(...parameters) {
  yield* this.all(...parameters);
}

/**
 * For better-sqlite3 and node:sqlite.
 * @param {any} connection A connection, or the prototype of all.
 */
exports.patchPrepare = function patchPrepare(connection) {
  const original = connection.prepare;
  /** @param {unknown[]} parameters */
  connection.prepare = function prepare(...parameters) {
    const statement = original.apply(this, parameters);
    if (isReturning(parameters[0])) {
      for (const value of [get, iterate]) {
        Object.defineProperty(statement, value.name, { value, writable: true, configurable: true });
      }
    }
    return statement;
  };
};

/**
 * For the asynchronous package sqlite3, whose methods take a callback as their last argument.
 * @param {any} prototype The prototype of its connections.
 */
exports.patchGet = function patchGet(prototype) {
  const original = prototype.get;
  /** @param {any[]} parameters */
  prototype.get = function get(...parameters) {
    if (!isReturning(parameters[0])) return original.apply(this, parameters);
    const callback = parameters[parameters.length - 1];
    if (typeof callback !== "function") return this.all(...parameters);
    /**
     * @this {unknown}
     * @param {unknown} error
     * @param {unknown[]} [rows]
     */
    function first(error, rows) {
      callback.call(this, error, rows && rows[0]);
    }
    return this.all(...parameters.slice(0, -1), first);
  };
};
