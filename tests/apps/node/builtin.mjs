// Counts its visits with the SQLite of Node itself.
import { DatabaseSync } from "node:sqlite";

const db = new DatabaseSync("app.db");
db.exec("CREATE TABLE IF NOT EXISTS visit(id INTEGER PRIMARY KEY, who TEXT)");
db.prepare("INSERT INTO visit(who) VALUES (?)").run("node-sqlite");
console.log(db.prepare("SELECT count(*) AS count FROM visit").get().count);
