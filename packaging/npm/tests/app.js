"use strict";
// The app of packaging/tests/scenarios.py, with better-sqlite3.

const { open } = require("quire-sqlite");

const [action, file] = process.argv.slice(2);
const rows = action === "write" ? Array(50).fill("tea") : ["x".repeat(2 << 20)];

const db = open(file);
db.exec("CREATE TABLE IF NOT EXISTS t(item)");
if (action === "returning") db.prepare("INSERT INTO t VALUES (?) RETURNING rowid").get(rows.pop());
const write = db.transaction((row) => db.prepare("INSERT INTO t VALUES (?)").run(row));
for (const row of rows) write.immediate(row);
console.log(db.prepare("SELECT count(*) FROM t").pluck().get());
