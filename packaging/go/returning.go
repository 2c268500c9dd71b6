package quire

// Outside a transaction, INSERT … RETURNING commits after its last row, or else in sqlite3_reset, where a failure ends
// the process. The Exec of go-sqlite3 and QueryRow stop at the first row. So this driver reads all rows of such a statement.

import (
	"context"
	"database/sql/driver"
	"errors"
	"io"
	"strings"
)

// hasReturning reports whether a statement may have a RETURNING clause. A regular expression would take longer than SQLite.
func hasReturning(query string) bool {
	const keyword = "returning"
	for i := 0; i+len(keyword) <= len(query); i++ {
		if (query[i] == 'r' || query[i] == 'R') && strings.EqualFold(query[i:i+len(keyword)], keyword) {
			return true
		}
	}
	return false
}

// drain runs a query to completion, and returns what Exec would.
func (c *Conn) drain(found driver.Rows, err error) (driver.Result, error) {
	if _, err := lastRow(found, err); err != nil {
		return nil, err
	}
	row, err := lastRow(c.QueryContext(context.Background(), "SELECT last_insert_rowid(), changes()", nil))
	if err != nil {
		return nil, err
	}
	return result{row[0].(int64), row[1].(int64)}, nil
}

func lastRow(found driver.Rows, err error) ([]driver.Value, error) {
	if err != nil {
		return nil, err
	}
	defer found.Close()
	row := make([]driver.Value, len(found.Columns()))
	for err == nil {
		err = found.Next(row)
	}
	if !errors.Is(err, io.EOF) {
		return nil, err
	}
	return row, nil
}

type result struct{ id, changes int64 }

func (r result) LastInsertId() (int64, error) { return r.id, nil }
func (r result) RowsAffected() (int64, error) { return r.changes, nil }
