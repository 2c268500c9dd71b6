// Loads Quire's extension into the SQLite of better-sqlite3 and of sqlite3, when the app first requires them, and into Node's
// own. `quire run` preloads this file into every Node from version 12 on, even one that only builds assets. So it must use
// only that version's syntax, and no failure here may reach the program.
// @ts-check
"use strict";

const Module = require("module");
const { patchGet, patchPrepare, patchStatements } = require("./returning.cjs");

/** How long sqlite3 may take to load the extension, in ms. */
const LOAD_TIMEOUT_MS = 10000;
const extension = process.env.QUIRE_EXTENSION;

/**
 * @param {string} name
 * @param {unknown} error
 */
function warn(name, error) {
  const why = `${name} can't load SQLite extensions: ${error instanceof Error ? error.message : error}`;
  console.error(`quire: ${why}. It can read replicated databases but not write them.`);
}

/**
 * Makes Quire's VFS the default one of a SQLite, as QUIRE_DEFAULT_VFS says.
 * @param {{ loadExtension(path: string): unknown, close(): unknown }} db
 */
function load(db) {
  db.loadExtension(String(extension));
  db.close();
}

/**
 * The package sqlite3 is asynchronous, but the app opens its database at once. So a worker thread loads the extension into the
 * library, which the whole process shares, while this thread blocks.
 * @param {string} file
 */
function loadInBackground(file) {
  const threads = require("worker_threads");
  // This may be that worker. Node 12 sets workerData only after it has run this file.
  if (threads.workerData && threads.workerData.quire) return;
  const state = new Int32Array(new SharedArrayBuffer(4));
  const worker = new threads.Worker(
    `const { state, file, extension } = require("worker_threads").workerData.quire;
     const end = (code) => { Atomics.store(state, 0, code); Atomics.notify(state, 0); };
     try {
       const db = new (require(file).Database)(":memory:");
       db.loadExtension(extension, (error) => db.close(() => end(error ? 2 : 1)));
     } catch (error) { end(2); }`,
    { eval: true, workerData: { quire: { state, file, extension } } },
  );
  worker.on("error", () => {});
  worker.unref();
  Atomics.wait(state, 0, 0, LOAD_TIMEOUT_MS);
  const code = Atomics.load(state, 0);
  if (code !== 1) throw new Error(code ? "it refuses the extension" : `it took longer than ${LOAD_TIMEOUT_MS} ms`);
}

/** Node's own SQLite can be imported without any call that could be seen here, so the extension is loaded at once. */
function loadBuiltin() {
  /** @type {any} */
  const { isBuiltin } = Module;
  if (!isBuiltin || !isBuiltin("node:sqlite")) return;
  const { emitWarning } = process;
  process.emitWarning = () => {}; // Suppresses the "experimental" warning.
  try {
    const { DatabaseSync, StatementSync } = require("node:sqlite");
    load(new DatabaseSync(":memory:", { allowExtension: true }));
    patchPrepare(DatabaseSync.prototype);
    patchStatements(StatementSync.prototype);
  } catch (error) {
    // Most programs don't use it. `quire run` reports one that does.
  } finally {
    process.emitWarning = emitWarning;
  }
}

/** @type {any} */
const loader = Module;
const original = loader._load;
const seen = new WeakSet();

/**
 * Loads the extension if a required module is a SQLite driver.
 * @param {string} request
 * @param {any} exported
 * @param {unknown} parent
 */
function inspect(request, exported, parent) {
  if (!exported || !request.includes("sqlite3") || seen.has(exported)) return;
  const isBetter = Boolean(exported.SqliteError);
  if (!isBetter && !(exported.Database && exported.Statement && exported.cached)) return;
  seen.add(exported);
  if (isBetter) patchPrepare(exported.prototype);
  else patchGet(exported.Database.prototype);
  try {
    if (!isBetter) return loadInBackground(loader._resolveFilename(request, parent));
    const db = new exported(":memory:");
    patchStatements(Object.getPrototypeOf(db.prepare("SELECT 1")));
    load(db);
  } catch (error) {
    warn(isBetter ? "better-sqlite3" : "sqlite3", error);
  }
}

/**
 * `import` of a CommonJS module comes here, too, with the path of its file.
 * @this {unknown}
 * @param {string} request
 * @param {...unknown} rest
 */
function watch(request, ...rest) {
  const exported = Reflect.apply(original, this, [request, ...rest]);
  try {
    inspect(String(request), exported, rest[0]);
  } catch (error) {
    // An export that can't be inspected is not a SQLite driver.
  }
  return exported;
}

if (extension) {
  loader._load = watch;
  loadBuiltin();
}
