//! What a measured commit does, in SQLite and in PostgreSQL.

use rusqlite::Connection;

/// The statements of a commit.
#[derive(Clone, Copy)]
pub(super) struct Workload {
    pub(super) create: &'static str,
    commit: &'static [&'static str],
    pub(super) postgres_create: &'static str,
    pub(super) postgres_commit: &'static str,
}

/// A row of 100 bytes in a table without indexes. That changes one page.
pub(super) const ONE_PAGE: Workload = Workload {
    create: super::CREATE,
    commit: &["INSERT INTO t(body) VALUES (hex(randomblob(50)))"],
    postgres_create: "CREATE TABLE IF NOT EXISTS quire_bench(id serial PRIMARY KEY, body text);",
    postgres_commit: "INSERT INTO quire_bench(body) VALUES (repeat('0123456789', 10));",
};

/// A row of 150 bytes in a table with `AUTOINCREMENT` and three indexes, as an ORM inserts it. That changes five or six pages.
pub(super) const ORM: Workload = Workload {
    create: "CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, owner INT, slug TEXT, created TEXT, body TEXT);
             CREATE INDEX t_owner ON t(owner); CREATE UNIQUE INDEX t_slug ON t(slug); CREATE INDEX t_created ON t(created)",
    commit: &[
        "BEGIN IMMEDIATE",
        "INSERT INTO t(owner, slug, created, body) VALUES
         (abs(random() % 1000), hex(randomblob(10)), strftime('%Y-%m-%d %H:%M:%f'), hex(randomblob(50)))",
        "COMMIT",
    ],
    postgres_create:
        "CREATE TABLE IF NOT EXISTS quire_bench(id serial PRIMARY KEY, owner int, slug text UNIQUE, created timestamp, body text);
         CREATE INDEX IF NOT EXISTS quire_bench_owner ON quire_bench(owner);
         CREATE INDEX IF NOT EXISTS quire_bench_created ON quire_bench(created);",
    postgres_commit: "BEGIN;
         INSERT INTO quire_bench(owner, slug, created, body) VALUES
         (random() * 1000, left(md5(random()::text), 20), now(), repeat('0123456789', 10));
         COMMIT;",
};

impl Workload {
    pub(super) fn commit(self, app: &Connection) -> anyhow::Result<()> {
        for statement in self.commit {
            app.prepare_cached(statement)?.execute([])?;
        }
        Ok(())
    }
}
