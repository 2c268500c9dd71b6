"use strict";
// For Node's own SQLite, `node:sqlite`.

const path = require("node:path");
const { DatabaseSync, StatementSync } = require("node:sqlite");
const { pathToFileURL } = require("node:url");
const { patchPrepare, patchStatements } = require("./returning.cjs");
const { TIMEOUT, explain, explainAll, extension } = require("./shared.js");

patchStatements(StatementSync.prototype);

/** SQLite's codes for what Quire may refuse: busy, read-only, I/O error, full, can't open. */
const REFUSALS = new Set([5, 8, 10, 13, 14]);

/**
 * The connection that has loaded the extension. It serves `quire_error()`.
 * @type {DatabaseSync | undefined}
 */
let loader;

/**
 * Adds Quire's reason to an error, if Quire may have refused something.
 * @param {any} error
 * @param {DatabaseSync} db
 * @param {string} reasonSql
 */
function explained(error, db, reasonSql) {
  // The connection's own `prepare` would explain its errors in turn.
  const getReason = () => Object.values(DatabaseSync.prototype.prepare.call(db, reasonSql).get() ?? {})[0];
  return REFUSALS.has(error?.errcode & 0xff) ? explain(error, getReason) : error;
}

/** @type {typeof import("./builtin.js").open} */
exports.open = function open(file, options = {}) {
  if (!loader) {
    const first = new DatabaseSync(":memory:", { allowExtension: true });
    first.loadExtension(extension);
    loader = first;
  }
  const uri = pathToFileURL(path.resolve(file));
  uri.searchParams.set("vfs", "quire");
  try {
    const db = new DatabaseSync(uri, { timeout: TIMEOUT, ...options });
    patchPrepare(db);
    return explainAll(db, (error) => explained(error, db, "PRAGMA quire_error"));
  } catch (error) {
    throw explained(error, loader, "SELECT quire_error()");
  }
};
