"use strict";
// What both drivers need: the extension, and Quire's reasons in their errors.

const path = require("node:path");

/** The extension: this package's, or the one that `quire run` has loaded already. */
exports.extension = process.env.QUIRE_EXTENSION || path.join(__dirname, "libquire_vfs.so");

/** How long a statement waits for its turn to write, in milliseconds. It outlasts the election of a leader. */
exports.TIMEOUT = 10_000;

/** @typedef {(...parameters: any[]) => any} Method */
/** @typedef {(error: any) => unknown} Explain */

/**
 * Adds Quire's reason to the message of an error, in which SQLite reports only "disk I/O error".
 * @param {Error} error
 * @param {() => unknown} getReason Fetches the reason.
 */
exports.explain = function explain(error, getReason) {
  let why;
  try {
    why = getReason();
  } catch {
    return error; // The connection is closed, or busy with a query.
  }
  const { message, stack } = error;
  if (typeof why !== "string" || why === "" || message.includes(why)) return error;
  error.message = `${message}: ${why}`;
  error.stack = stack?.replace(message, () => error.message);
  return error;
};

/**
 * A method that explains what it throws.
 * @param {Method} original
 * @param {Explain} explain
 * @param {(result: any) => unknown} finish Gets what the method returns.
 * @returns {Method}
 */
function explaining(original, explain, finish = (result) => result) {
  /**
   * @this {unknown}
   * @param {any[]} parameters
   */
  function method(...parameters) {
    try {
      return finish(original.apply(this, parameters));
    } catch (error) {
      throw explain(error);
    }
  }
  return method;
}
exports.explaining = explaining;

/**
 * Has a connection and its statements explain what they throw.
 * @template {{ exec: Method, prepare: Method }} Connection
 * @param {Connection} db
 * @param {Explain} explain
 */
exports.explainAll = function explainAll(db, explain) {
  db.exec = explaining(db.exec, explain);
  db.prepare = explaining(db.prepare, explain, (statement) => {
    for (const name of ["run", "get", "all"]) statement[name] = explaining(statement[name], explain);
    return statement;
  });
  return db;
};
