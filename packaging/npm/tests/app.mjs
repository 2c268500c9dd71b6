// The app of packaging/tests/scenarios.py, with Node's own SQLite.
import { open } from "quire-sqlite/builtin";

const [action, file] = process.argv.slice(2);
const rows = action === "write" ? Array(50).fill("tea") : ["x".repeat(2 << 20)];

const db = open(file);
db.exec("CREATE TABLE IF NOT EXISTS t(item)");
if (action === "returning") db.prepare("INSERT INTO t VALUES (?) RETURNING rowid").get(rows.pop());
const insert = db.prepare("INSERT INTO t VALUES (?)");
for (const row of rows) insert.run(row);
console.log(db.prepare("SELECT count(*) AS count FROM t").get().count);
