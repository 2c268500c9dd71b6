"use strict";
// Abandons `INSERT … RETURNING` in several ways, with a small row and with one that the node refuses.

const assert = require("node:assert");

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
assert.equal(db.prepare("DELETE FROM t WHERE 0 RETURNING a").get(), undefined);
console.log("done");
