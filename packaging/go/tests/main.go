// The app of packaging/tests/scenarios.py, with go-sqlite3. It writes by several connections of a pool.
package main

import (
	"database/sql"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"

	_ "quire.example/sqlite"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func write(db *sql.DB, row string) error {
	tx, err := db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if _, err := tx.Exec("INSERT INTO t VALUES (?)", row); err != nil {
		return err
	}
	return tx.Commit()
}

func main() {
	rows := strings.Fields(strings.Repeat("tea ", 50))
	if os.Args[1] != "write" {
		rows = []string{strings.Repeat("x", 2<<20)}
	}
	db, err := sql.Open("quire", os.Args[2])
	check(err)
	_, err = db.Exec("CREATE TABLE IF NOT EXISTS t(item)")
	check(err)
	if os.Args[1] == "returning" {
		const insert = "INSERT INTO t VALUES (?), (1) RETURNING rowid"
		prepared, err := db.Prepare(insert)
		check(err)
		result, err := prepared.Exec("tea")
		check(err)
		if count, _ := result.RowsAffected(); count != 2 {
			log.Fatal("rows affected: ", count)
		}
		if _, err = prepared.Exec(rows[0]); err != nil {
			_, err = db.Exec(insert, rows[0])
		}
		if err != nil {
			err = db.QueryRow(insert, rows[0]).Scan(new(int))
		}
		check(err)
		return
	}

	var writers sync.WaitGroup
	for _, row := range rows {
		writers.Add(1)
		go func() {
			defer writers.Done()
			check(write(db, row))
		}()
	}
	writers.Wait()
	var count int
	check(db.QueryRow("SELECT count(*) FROM t").Scan(&count))
	fmt.Println(count)
}
