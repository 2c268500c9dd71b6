/* Times statements: each line "select 5000" of its input has it run so many, and print the microseconds of one.
** Linked with tests/conformance/preload.c, it loads the extension if QUIRE_EXTENSION names it. */
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static sqlite3 *db;

static void check(int code){
  if( code==SQLITE_OK || code==SQLITE_ROW || code==SQLITE_DONE ) return;
  fprintf(stderr, "%s\n", sqlite3_errmsg(db));
  exit(1);
}

static void run(const char *sql){ check(sqlite3_exec(db, sql, 0, 0, 0)); }

static sqlite3_stmt *prepare(const char *sql){
  sqlite3_stmt *stmt;
  check(sqlite3_prepare_v2(db, sql, -1, &stmt, 0));
  return stmt;
}

/* The commit of `quire bench --orm`. */
static void insert_like_an_orm(sqlite3_stmt *insert){
  run("BEGIN IMMEDIATE");
  check(sqlite3_step(insert));
  check(sqlite3_reset(insert));
  run("COMMIT");
}

/* Adds so many of its rows in one transaction. */
static void fill(sqlite3_stmt *insert, int rows){
  run("PRAGMA cache_size=-2000000; BEGIN IMMEDIATE");
  for(int i=0; i<rows; i++){
    check(sqlite3_step(insert));
    check(sqlite3_reset(insert));
  }
  run("COMMIT; PRAGMA cache_size=-2000");
}

static double now(void){
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec*1e6 + t.tv_nsec/1e3;
}

int main(int argc, char **argv){
  char what[20];
  int count;
  if( argc!=2 ) return 64;
  check(sqlite3_open(argv[1], &db));
  sqlite3_busy_timeout(db, 10000);
  run("PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; BEGIN IMMEDIATE;"
      "CREATE TABLE IF NOT EXISTS small(id INTEGER PRIMARY KEY, v); CREATE TABLE IF NOT EXISTS large(id INTEGER PRIMARY KEY, v);"
      "WITH RECURSIVE i(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM i WHERE n<1000) INSERT OR IGNORE INTO small SELECT n, hex(zeroblob(50)) FROM i;"
      "CREATE TABLE IF NOT EXISTS orm(id INTEGER PRIMARY KEY AUTOINCREMENT, owner INT, slug TEXT, created TEXT, body TEXT);"
      "CREATE INDEX IF NOT EXISTS orm_owner ON orm(owner); CREATE UNIQUE INDEX IF NOT EXISTS orm_slug ON orm(slug);"
      "CREATE INDEX IF NOT EXISTS orm_created ON orm(created);"
      "INSERT OR IGNORE INTO large SELECT id, randomblob(3500) FROM small WHERE id<=200; COMMIT");
  sqlite3_stmt *select = prepare("SELECT v FROM small WHERE id=?");
  sqlite3_stmt *insert = prepare("INSERT INTO small(v) VALUES(hex(zeroblob(50)))");
  sqlite3_stmt *update = prepare("UPDATE large SET v=randomblob(3500)");
  sqlite3_stmt *orm = prepare("INSERT INTO orm(owner, slug, created, body) VALUES"
      "(abs(random() % 1000), hex(randomblob(10)), strftime('%Y-%m-%d %H:%M:%f'), hex(randomblob(50)))");
  printf("ready\n");
  fflush(stdout);
  while( scanf("%19s %d", what, &count)==2 ){
    sqlite3_stmt *stmt = strcmp(what, "select")==0 ? select : strcmp(what, "insert")==0 ? insert : update;
    double began = now();
    if( strcmp(what, "fill")==0 ){
      fill(orm, count);
    }else if( strcmp(what, "orm")==0 ){
      for(int i=0; i<count; i++) insert_like_an_orm(orm);
    }else{
      for(int i=0; i<count; i++){
        if( stmt==select ) sqlite3_bind_int(stmt, 1, 1+i%1000);
        check(sqlite3_step(stmt));
        check(sqlite3_reset(stmt));
      }
    }
    printf("%f\n", (now()-began)/count);
    fflush(stdout);
  }
  return 0;
}
