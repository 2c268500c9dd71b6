/* A program with a SQLite of its own, linked statically: it can load no extension.
**
**   state write DB WRITER COUNT   commits COUNT transactions; prints the number of each that is acknowledged
**   state read DB                 reads twice in each transaction, until it finds a mixed state; prints how many after each 100
**   state run DB SQL...           runs statements, prints their rows
**
** Each transaction changes all rows of `state` to one number, and adds a row to `log`.
** With SIGUSR1=restart or SIGUSR1=interrupt in its environment, it handles that signal, with or without SA_RESTART.
*/
#include "sqlite3.h"
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define ROWS "50"

static sqlite3 *db;

/* Retry if the database is locked or the node is gone. */
static int may_try_again(int code){
  return (code&0xff)==SQLITE_BUSY || (code&0xff)==SQLITE_IOERR || (code&0xff)==SQLITE_CANTOPEN;
}

static int print_row(void *unused, int n, char **values, char **names){
  for(int i=0; i<n; i++) printf("%s%s", i ? "|" : "", values[i] ? values[i] : "");
  printf("\n");
  return 0;
}

static int run(const char *sql){
  return sqlite3_exec(db, sql, print_row, 0, 0);
}

static void must(const char *sql){
  int code = run(sql);
  if( code!=SQLITE_OK ){
    fprintf(stderr, "%s: %s (%d)\n", sql, sqlite3_errmsg(db), sqlite3_extended_errcode(db));
    exit(may_try_again(code) ? 75 : 1);
  }
}

/* Four numbers that are one in each committed state. */
static int read_state(sqlite3_int64 *out){
  sqlite3_stmt *stmt;
  int code = sqlite3_prepare_v2(db, "SELECT min(n), max(n), count(*), (SELECT count(*) FROM log) FROM state", -1, &stmt, 0);
  if( code==SQLITE_OK && (code = sqlite3_step(stmt))==SQLITE_ROW ){
    for(int i=0; i<4; i++) out[i] = sqlite3_column_int64(stmt, i);
    code = SQLITE_OK;
  }
  sqlite3_finalize(stmt);
  return code;
}

static void keep_reading(void){
  for(int n=1; ; n++){
    sqlite3_int64 one[4], two[4];
    int code = run("BEGIN");
    if( code==SQLITE_OK ) code = read_state(one);
    if( code==SQLITE_OK ){ usleep(500); code = read_state(two); }
    run("COMMIT");
    if( !sqlite3_get_autocommit(db) ) run("ROLLBACK");
    /* There are no tables yet, or no node. */
    if( may_try_again(code) || code==SQLITE_ERROR ){ usleep(1000); continue; }
    if( code!=SQLITE_OK || memcmp(one, two, sizeof one) || one[0]!=one[1] || one[0]!=one[3] || one[2]!=atoi(ROWS) ){
      fprintf(stderr, "MIXED: %d %s: %lld %lld %lld %lld, %lld %lld %lld %lld\n", code, sqlite3_errmsg(db),
        one[0], one[1], one[2], one[3], two[0], two[1], two[2], two[3]);
      exit(2);
    }
    if( n%100==0 ){ printf("%d\n", n); fflush(stdout); }
  }
}

static void on_signal(int unused){}

int main(int argc, char **argv){
  const char *handling = getenv("SIGUSR1");
  if( argc<3 ) return 64;
  if( handling ){
    struct sigaction action = { .sa_handler = on_signal, .sa_flags = strcmp(handling, "restart") ? 0 : SA_RESTART };
    sigaction(SIGUSR1, &action, 0);
  }
  if( sqlite3_open(argv[2], &db)!=SQLITE_OK ){
    fprintf(stderr, "%s: %s\n", argv[2], sqlite3_errmsg(db));
    return 75;
  }
  /* SQLite counts an interrupted sleep in full, so 1,000 signals a second shorten its busy timeout a hundredfold. */
  sqlite3_busy_timeout(db, handling ? 1000000 : 10000);
  if( strcmp(argv[1], "run")==0 ){
    for(int i=3; i<argc; i++) must(argv[i]);
  }else if( strcmp(argv[1], "read")==0 ){
    keep_reading();
  }else{
    must("BEGIN IMMEDIATE;"
         "CREATE TABLE IF NOT EXISTS state(id INTEGER PRIMARY KEY, n, filler);"
         "CREATE TABLE IF NOT EXISTS log(writer, n, PRIMARY KEY(writer, n));"
         "WITH RECURSIVE i(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM i WHERE n<" ROWS ")"
         " INSERT OR IGNORE INTO state SELECT n, 0, zeroblob(1500) FROM i;"
         "COMMIT");
    for(int n=0; n<atoi(argv[4]); n++){
      char sql[300];
      snprintf(sql, sizeof sql, "BEGIN IMMEDIATE; UPDATE state SET n=n+1, filler=randomblob(1500);"
        " INSERT INTO log SELECT '%s', coalesce(max(n), 0)+1 FROM log WHERE writer='%s'; COMMIT", argv[3], argv[3]);
      must(sql);
      snprintf(sql, sizeof sql, "SELECT max(n) FROM log WHERE writer='%s'", argv[3]);
      must(sql);
      fflush(stdout);
    }
  }
  return sqlite3_close(db)!=SQLITE_OK;
}
