"use strict";
// For better-sqlite3. That accepts no URIs, so Quire's VFS becomes the default one: it replicates the databases in a
// node's directory, and leaves all other files to SQLite.

const fs = require("node:fs");
const path = require("node:path");
const Database = require("better-sqlite3");
const { patchPrepare, patchStatements } = require("./returning.cjs");
const { TIMEOUT, explain, explainAll, explaining, extension } = require("./shared.js");

/** @typedef {import("better-sqlite3").Database} Connection */

/**
 * For each build of better-sqlite3 the connection that has loaded the extension. It serves `quire_error()`.
 * @type {Map<unknown, Connection>}
 */
const loaders = new Map();

/** @type {typeof import("./index.js").load} */
function load({ nativeBinding } = {}) {
  if (loaders.has(nativeBinding)) return;
  const loader = new Database(":memory:", { nativeBinding });
  // @ts-expect-error: its types lack the entry point.
  loader.loadExtension(extension, "sqlite3_quiredefault_init");
  if (loaders.size === 0) patchPrepare(Database.prototype);
  patchStatements(Object.getPrototypeOf(loader.prepare("SELECT 1")));
  loaders.set(nativeBinding, loader);
}

/**
 * Has a connection add Quire's reasons to what it throws.
 * @param {Connection} db
 */
function withReasons(db) {
  /** @param {any} error */
  const explained = (error) => {
    const isRefusal =
      error instanceof Database.SqliteError && /^SQLITE_(BUSY$|CANTOPEN|FULL|IOERR|READONLY)/.test(error.code);
    return isRefusal ? explain(error, () => db.pragma("quire_error", { simple: true })) : error;
  };
  const { transaction } = db;
  const names = ["default", "deferred", "immediate", "exclusive"];
  /** @type {any} */ (db).transaction = (/** @type {any} */ body) => {
    /** @type {any} */
    const original = transaction.call(db, body);
    /** @type {any} */
    const variants = { database: { value: db, enumerable: true } };
    for (const name of names) variants[name] = { value: explaining(original[name], explained) };
    for (const name of names) Object.defineProperties(variants[name].value, variants);
    return variants.default.value;
  };
  return explainAll(db, explained);
}

/**
 * The path that SQLite makes of this one: it follows links, also one to a database that is still to be created.
 * @param {string} file
 * @returns {string}
 */
function resolved(file) {
  try {
    return fs.realpathSync(file);
  } catch (error) {
    if (/** @type {NodeJS.ErrnoException} */ (error).code !== "ENOENT") throw error;
  }
  const link = fs.lstatSync(file, { throwIfNoEntry: false })?.isSymbolicLink();
  return link ? resolved(path.resolve(path.dirname(file), fs.readlinkSync(file))) : file;
}

/**
 * Why the default VFS would leave a file to SQLite, and what to do; nothing for one in a node's directory.
 * @param {string} file
 */
function whyOrdinary(file) {
  const where = "open DIR/db/NAME.db, where DIR is a node's --data-dir";
  try {
    const target = resolved(file);
    const directory = path.dirname(target);
    if (path.extname(target) !== ".db") return `its name doesn't end in .db; ${where}`;
    const marker = fs.statSync(path.join(directory, ".quire"), { throwIfNoEntry: false });
    return marker?.isFile() ? undefined : `${directory} is not a node's database directory; ${where}`;
  } catch (error) {
    const { code, message } = /** @type {NodeJS.ErrnoException} */ (error);
    const who = "run the app as the node's user, or as a member of the group that its --socket-group names";
    return code === "EACCES" ? `${message}; ${who}` : message;
  }
}

/** @type {typeof import("./index.js").open} */
function open(file, options = {}) {
  const absolute = path.resolve(file);
  const why = whyOrdinary(absolute);
  if (why) throw new Error(`can't open ${absolute}: ${why}`);
  load(options);
  try {
    return withReasons(new Database(absolute, { timeout: TIMEOUT, ...options }));
  } catch (error) {
    const getReason = () => loaders.get(options.nativeBinding)?.prepare("SELECT quire_error()").pluck().get();
    throw error instanceof Database.SqliteError ? explain(error, getReason) : error;
  }
}

exports.open = open;
exports.load = load;
