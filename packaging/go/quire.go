// Package quire opens SQLite databases that Quire replicates, with mattn/go-sqlite3. It registers the driver "quire":
//
//	db, err := sql.Open("quire", "/var/lib/quire/db/app.db")
//
// The name is the path of a database, DIR/db/NAME.db, where DIR is a node's --data-dir, or a URI with parameters of
// Quire and go-sqlite3, such as "file:/var/lib/quire/db/app.db?reads=linearizable&_foreign_keys=on". The first connection
// creates the database. Transactions begin with BEGIN IMMEDIATE, those with sql.TxOptions.ReadOnly with BEGIN. A
// statement waits up to 10 s for its turn to write, which outlasts the election of a leader.
//
// Errors wrap those of go-sqlite3, and add Quire's reason.
package quire

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"io"
	"net/url"
	"path/filepath"
	"strings"
	"sync"

	"github.com/mattn/go-sqlite3"
)

func init() {
	sql.Register("quire", &Driver{})
}

// Driver opens replicated databases.
type Driver struct{}

// Open opens a connection; see the package's documentation for the name.
func (*Driver) Open(name string) (driver.Conn, error) {
	first, err := loader()
	if err != nil {
		return nil, err
	}
	name, err = uri(name)
	if err != nil {
		return nil, err
	}
	conn, err := (&sqlite3.SQLiteDriver{}).Open(name)
	if err != nil {
		return nil, first.explain(err, "SELECT quire_error()")
	}
	return &Conn{SQLiteConn: conn.(*sqlite3.SQLiteConn)}, nil
}

// uri completes a URI with default parameters, or makes one of a path.
func uri(name string) (string, error) {
	if !strings.HasPrefix(name, "file:") {
		path, err := filepath.Abs(name)
		if err != nil {
			return "", err
		}
		name = "file:" + (&url.URL{Path: path}).EscapedPath()
	}
	_, query, hasQuery := strings.Cut(name, "?")
	given, err := url.ParseQuery(query)
	if err != nil {
		return "", fmt.Errorf("quire: %s: %w", name, err)
	}
	defaults := []string{"vfs=quire", "_txlock=immediate"}
	if !given.Has("_timeout") {
		defaults = append(defaults, "_busy_timeout=10000")
	}
	separator := "?"
	if hasQuery {
		separator = "&"
	}
	for _, parameter := range defaults {
		if key, _, _ := strings.Cut(parameter, "="); !given.Has(key) {
			name += separator + parameter
			separator = "&"
		}
	}
	return name, nil
}

// loader returns the connection that has loaded the extension, for the whole process. It serves quire_error().
var loader = sync.OnceValues(func() (*Conn, error) {
	path, err := extension()
	if err != nil {
		return nil, err
	}
	opened, err := (&sqlite3.SQLiteDriver{}).Open(":memory:")
	if err != nil {
		return nil, err
	}
	conn := opened.(*sqlite3.SQLiteConn)
	if err := conn.LoadExtension(path, "sqlite3_extension_init"); err != nil {
		return nil, errors.Join(fmt.Errorf("quire: can't load the extension: %w", err), conn.Close())
	}
	return &Conn{SQLiteConn: conn}, nil
})

// Conn is a connection to a replicated database. sql.Conn.Raw gives access to it, and so to that of go-sqlite3.
type Conn struct {
	*sqlite3.SQLiteConn
	explainMu sync.Mutex
}

// explain adds Quire's reason to an error, in which SQLite reports only "disk I/O error".
func (c *Conn) explain(err error, reasonSQL string) error {
	var sqliteErr sqlite3.Error
	if !errors.As(err, &sqliteErr) {
		return err
	}
	switch sqliteErr.Code {
	case sqlite3.ErrBusy, sqlite3.ErrReadonly, sqlite3.ErrIoErr, sqlite3.ErrFull, sqlite3.ErrCantOpen:
	default:
		return err
	}
	c.explainMu.Lock()
	defer c.explainMu.Unlock()
	rows, failure := c.SQLiteConn.QueryContext(context.Background(), reasonSQL, nil)
	if failure != nil {
		return err
	}
	defer rows.Close()
	row := make([]driver.Value, 1)
	if rows.Next(row) != nil {
		return err
	}
	if why, ok := row[0].(string); ok && why != "" {
		return fmt.Errorf("%w: %s", err, why)
	}
	return err
}

func (c *Conn) explained(err error) error {
	if err == nil {
		return nil
	}
	return c.explain(err, "PRAGMA quire_error")
}

// ExecContext implements driver.ExecerContext.
func (c *Conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	// QueryContext would run only the last of several statements.
	if hasReturning(query) && !strings.Contains(strings.TrimRight(query, "; \t\r\n"), ";") {
		return c.drain(c.QueryContext(ctx, query, args))
	}
	result, err := c.SQLiteConn.ExecContext(ctx, query, args)
	return result, c.explained(err)
}

// QueryContext implements driver.QueryerContext.
func (c *Conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	found, err := c.SQLiteConn.QueryContext(ctx, query, args)
	return c.rows(found, err, hasReturning(query))
}

// PrepareContext implements driver.ConnPrepareContext.
func (c *Conn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	prepared, err := c.SQLiteConn.PrepareContext(ctx, query)
	if err != nil {
		return nil, c.explained(err)
	}
	return &stmt{prepared.(*sqlite3.SQLiteStmt), c, hasReturning(query)}, nil
}

// BeginTx implements driver.ConnBeginTx. A transaction that only reads takes no turn to write.
func (c *Conn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	var err error
	if options.ReadOnly {
		_, err = c.SQLiteConn.ExecContext(ctx, "BEGIN", nil)
	} else {
		_, err = c.SQLiteConn.BeginTx(ctx, options)
	}
	if err != nil {
		return nil, c.explained(err)
	}
	return &tx{c}, nil
}

func (c *Conn) rows(found driver.Rows, err error, hasReturning bool) (driver.Rows, error) {
	if err != nil {
		return nil, c.explained(err)
	}
	return &rows{SQLiteRows: found.(*sqlite3.SQLiteRows), conn: c, hasReturning: hasReturning}, nil
}

type tx struct{ conn *Conn }

func (t *tx) Commit() error {
	_, err := t.conn.ExecContext(context.Background(), "COMMIT", nil)
	if err != nil && !t.conn.AutoCommit() {
		// For database/sql the transaction is over.
		return errors.Join(err, t.Rollback())
	}
	return err
}

func (t *tx) Rollback() error {
	_, err := t.conn.ExecContext(context.Background(), "ROLLBACK", nil)
	return err
}

type stmt struct {
	*sqlite3.SQLiteStmt
	conn         *Conn
	hasReturning bool
}

func (s *stmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	if s.hasReturning {
		return s.conn.drain(s.QueryContext(ctx, args))
	}
	result, err := s.SQLiteStmt.ExecContext(ctx, args)
	return result, s.conn.explained(err)
}

func (s *stmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	found, err := s.SQLiteStmt.QueryContext(ctx, args)
	return s.conn.rows(found, err, s.hasReturning)
}

type rows struct {
	*sqlite3.SQLiteRows
	conn         *Conn
	hasReturning bool
	// Whether the statement has returned a row, and may have more.
	isRunning bool
}

// Close runs a statement with RETURNING to completion, which commits it.
func (r *rows) Close() error {
	var err error
	for r.hasReturning && r.isRunning {
		err = r.Next(make([]driver.Value, len(r.Columns())))
	}
	closeErr := r.SQLiteRows.Close()
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	return r.conn.explained(closeErr)
}

func (r *rows) Next(row []driver.Value) error {
	err := r.SQLiteRows.Next(row)
	r.isRunning = err == nil
	return r.conn.explained(err)
}
