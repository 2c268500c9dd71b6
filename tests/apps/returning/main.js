"use strict";
// Abandons `INSERT … RETURNING` in several ways, with a small row and with one that the node refuses.

const assert = require("node:assert");
const { promisify } = require("node:util");

const driver = require(process.argv[2]);
const db = new (driver.DatabaseSync ?? driver)("app.db");
db.exec("CREATE TABLE IF NOT EXISTS t(a)");
const insert = db.prepare("/* a comment */ INSERT INTO t VALUES (zeroblob(?)), (1)\nreturning 7 AS n");

function iterate(size) {
  const [row] = insert.iterate(size);
  return row;
}
for (const write of [(size) => insert.get(size), iterate]) {
  assert.equal(write(1).n, 7);
  assert.throws(() => write(1500000), /full/);
}
assert.throws(() => insert.run(1500000), /full/);
const result = insert.run(1);
assert.deepStrictEqual({ ...result }, { changes: 2, lastInsertRowid: db.prepare("SELECT max(rowid) AS id FROM t").get().id });
const big = db.prepare("INSERT INTO t VALUES (1) RETURNING a");
(big.safeIntegers ?? big.setReadBigInts).call(big, true);
assert.strictEqual(big.run().lastInsertRowid, BigInt(result.lastInsertRowid + 1));
assert.equal(db.prepare("INSERT INTO t VALUES ('returning')").run().changes, 1);
const large = db.prepare("INSERT INTO t(rowid, a) VALUES (?, 1) RETURNING rowid AS id");
assert.strictEqual(large.run(2n ** 60n).lastInsertRowid, 2 ** 60);
db.exec("DELETE FROM t WHERE rowid > 1e9");
assert.strictEqual(large.get(-1).id, -1);
db.exec("DELETE FROM t WHERE rowid < 0");
assert.equal(db.prepare("DELETE FROM t WHERE 0 RETURNING a").get(), undefined);

// A query is read row by row, whatever words it has.
let seen = 0;
db.function("see", () => ++seen);
db.prepare("/* update */ SELECT see(), replace('delete', 'returning', '') AS [into] FROM t").get();
assert.equal(seen, 1);

// An app may replace the driver's methods.
Object.getPrototypeOf(insert).all = async () => [];
assert.deepEqual([insert.get(1).n, iterate(1).n], [7, 7]);
insert.iterate(1).return();
assert.equal(insert.get(1).n, 7);

// The asynchronous package sqlite3, as far as the hook uses it.
const { patchGet } = require.cache[Object.keys(require.cache).find((file) => file.endsWith("/returning.cjs"))].exports;
const asynchronous = { all: (sql, callback) => callback(null, [7]) };
patchGet(asynchronous);
asynchronous.all = promisify(asynchronous.all);
asynchronous.get("DELETE FROM t RETURNING 7", (error, row) => console.log(row === 7 ? "done" : error));
