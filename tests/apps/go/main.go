// What tests/apps/c/state.c does, on the drivers of Go: mattn's, which brings SQLite as C code, and modernc's, which brings it as Go.
//
//	go DRIVER write DB WRITER COUNT   commits COUNT transactions; prints the number of each that is acknowledged
//	go DRIVER read DB                 reads twice in each transaction, until it finds a mixed state; prints how many after each 100
//
// The pool of each has several connections, as the pools of servers have.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"strconv"
	"syscall"
	"time"
	"unsafe"

	"github.com/mattn/go-sqlite3"
	"modernc.org/sqlite"
)

const rows = 50

// The parameters by which each driver has a writer wait for its turn.
var parameters = map[string]string{
	"mattn":   "?_busy_timeout=%d&_txlock=immediate",
	"modernc": "?_pragma=busy_timeout(%d)&_txlock=immediate",
}

// Four numbers that are one in each committed state.
type state struct{ least, most, rows, log int }

// Retry if the database is locked or the node is gone.
func mayTryAgain(err error) bool {
	var mattn sqlite3.Error
	var modernc *sqlite.Error
	code := 0
	if errors.As(err, &mattn) {
		code = int(mattn.Code)
	} else if errors.As(err, &modernc) {
		code = modernc.Code() & 0xff
	}
	const busy, ioerr, cantopen = 5, 10, 14
	return code == busy || code == ioerr || code == cantopen
}

func check(err error) {
	if err == nil {
		return
	}
	fmt.Fprintln(os.Stderr, err)
	if mayTryAgain(err) {
		os.Exit(75)
	}
	os.Exit(1)
}

func transact(db *sql.DB, do func(*sql.Tx) error) error {
	tx, err := db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := do(tx); err != nil {
		return err
	}
	return tx.Commit()
}

func create(tx *sql.Tx) error {
	for _, statement := range []string{
		"CREATE TABLE IF NOT EXISTS state(id INTEGER PRIMARY KEY, n, filler)",
		"CREATE TABLE IF NOT EXISTS log(writer, n, PRIMARY KEY(writer, n))",
		fmt.Sprintf(`WITH RECURSIVE i(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM i WHERE n<%d)
			INSERT OR IGNORE INTO state SELECT n, 0, zeroblob(1500) FROM i`, rows),
	} {
		if _, err := tx.Exec(statement); err != nil {
			return err
		}
	}
	return nil
}

func write(db *sql.DB, writer string, count int) {
	check(transact(db, create))
	for range count {
		check(transact(db, func(tx *sql.Tx) error {
			if _, err := tx.Exec("UPDATE state SET n=n+1, filler=randomblob(1500)"); err != nil {
				return err
			}
			_, err := tx.Exec("INSERT INTO log SELECT ?1, coalesce(max(n), 0)+1 FROM log WHERE writer=?1", writer)
			return err
		}))
		// By whichever connection is free.
		var last int
		check(db.QueryRow("SELECT max(n) FROM log WHERE writer=?", writer).Scan(&last))
		fmt.Println(last)
	}
}

func readState(connection *sql.Conn) (found state, err error) {
	row := connection.QueryRowContext(context.Background(),
		"SELECT min(n), max(n), count(*), (SELECT count(*) FROM log) FROM state")
	err = row.Scan(&found.least, &found.most, &found.rows, &found.log)
	return found, err
}

func lookTwice(db *sql.DB) (one, two state, err error) {
	ctx := context.Background()
	connection, err := db.Conn(ctx)
	if err != nil {
		return one, two, err
	}
	defer connection.Close()
	// A transaction of the driver's would wait for its turn to write.
	if _, err := connection.ExecContext(ctx, "BEGIN"); err != nil {
		return one, two, err
	}
	defer connection.ExecContext(ctx, "ROLLBACK")
	if one, err = readState(connection); err != nil {
		return one, two, err
	}
	time.Sleep(500 * time.Microsecond)
	two, err = readState(connection)
	return one, two, err
}

func read(db *sql.DB) {
	for n := 1; ; n++ {
		one, two, err := lookTwice(db)
		if err != nil { // There are no tables yet, or no node.
			time.Sleep(time.Millisecond)
			continue
		}
		if one != two || one.least != one.most || one.least != one.log || one.rows != rows {
			fmt.Fprintln(os.Stderr, "MIXED:", one, two)
			os.Exit(2)
		}
		if n%100 == 0 {
			fmt.Println(n)
		}
	}
}

// The runtime handles every signal, with SA_RESTART. This takes that flag from SIGUSR1.
func interruptCalls() {
	const restart, maskSize = 0x10000000, 8
	var action struct{ handler, flags, restorer, mask uint64 }
	signal := uintptr(syscall.SIGUSR1)
	syscall.RawSyscall6(syscall.SYS_RT_SIGACTION, signal, 0, uintptr(unsafe.Pointer(&action)), maskSize, 0, 0)
	action.flags &^= restart
	syscall.RawSyscall6(syscall.SYS_RT_SIGACTION, signal, uintptr(unsafe.Pointer(&action)), 0, maskSize, 0, 0)
}

func main() {
	if os.Getenv("SIGUSR1") == "interrupt" {
		interruptCalls()
	}
	if len(os.Args) < 4 {
		os.Exit(64)
	}
	driver, what, path := os.Args[1], os.Args[2], os.Args[3]
	name := map[string]string{"mattn": "sqlite3", "modernc": "sqlite"}[driver]
	timeout := 10_000
	if os.Getenv("SIGUSR1") != "" {
		timeout *= 100 // Signals cut SQLite's sleeps short.
	}
	db, err := sql.Open(name, "file:"+path+fmt.Sprintf(parameters[driver], timeout))
	check(err)
	defer db.Close()
	if what == "read" {
		read(db)
	}
	count, err := strconv.Atoi(os.Args[5])
	check(err)
	write(db, os.Args[4], count)
}
