package outbox

import (
	"context"
	_ "embed"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// Schema makes the table that a relay reads.
//
//go:embed schema.sql
var Schema string

// row is a message that waits in the outbox.
type row struct {
	ID      string
	Message string
}

func openPool(url string, dial pgconn.DialFunc) (*pgxpool.Pool, error) {
	c, err := pgxpool.ParseConfig(url)
	if err != nil { // the parser's own words may quote a part of the password
		return nil, errors.New("the database's URL cannot be read: it should look like " +
			"postgres://USER:PASSWORD@HOST:5432/DATABASE")
	}
	if dial != nil {
		c.ConnConfig.DialFunc = dial
	}
	c.MaxConns = maxConcurrentBatches
	c.ConnConfig.ConnectTimeout = requestTimeout
	// Behind pgbouncer the next transaction may meet another server, so nothing is prepared.
	c.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeExec
	c.ConnConfig.RuntimeParams["client_encoding"] = "UTF8" // the server would use the database's
	if c.ConnConfig.RuntimeParams["application_name"] == "" {
		c.ConnConfig.RuntimeParams["application_name"] = "forebay outbox"
	}
	return pgxpool.NewWithConfig(context.Background(), c)
}

// pendingAccountsSQL goes from one account to the next by the index, so it does not matter how many rows
// each of them has.
const pendingAccountsSQL = `WITH RECURSIVE waiting (name) AS (
		SELECT min(coalesce(account, '')) FROM forebay_outbox WHERE problem IS NULL
		UNION ALL
		SELECT (SELECT min(coalesce(account, '')) FROM forebay_outbox
			WHERE problem IS NULL AND coalesce(account, '') > name)
		FROM waiting WHERE name IS NOT NULL)
	SELECT name FROM waiting WHERE name IS NOT NULL`

// pendingAccounts returns the accounts that have rows to post. "" stands for the key's own.
func pendingAccounts(ctx context.Context, pool *pgxpool.Pool) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, batchTimeout)
	defer cancel()
	rows, _ := pool.Query(ctx, pendingAccountsSQL) // CollectRows returns the error
	return pgx.CollectRows(rows, pgx.RowTo[string])
}

// beginSQL has the server end the transaction of a relay whose machine is lost, so that others get
// its rows.
var beginSQL = fmt.Sprintf(`BEGIN ISOLATION LEVEL READ COMMITTED;
	SET LOCAL idle_in_transaction_session_timeout = %d`, batchTimeout.Milliseconds())

// lockRowsSQL has the order of the index in schema.sql.
const lockRowsSQL = `SELECT id, message::text FROM forebay_outbox
	WHERE problem IS NULL AND coalesce(account, '') = $1
	ORDER BY CASE regexp_replace(message::text, '\\.', '', 'g')::json->>'priority'
		WHEN 'critical' THEN 0 WHEN 'high' THEN 1 WHEN 'low' THEN 3 ELSE 2 END, created_at
	LIMIT $2 FOR UPDATE SKIP LOCKED`

// lockRows returns an account's next rows that no other relay has.
func lockRows(ctx context.Context, tx pgx.Tx, account string) ([]row, error) {
	rows, _ := tx.Query(ctx, lockRowsSQL, account, maxBatchRows) // CollectRows returns the error
	return pgx.CollectRows(rows, pgx.RowToStructByPos[row])
}

const (
	deleteRowSQL    = "DELETE FROM forebay_outbox WHERE id = $1"
	markRejectedSQL = "UPDATE forebay_outbox SET problem = $2 WHERE id = $1"
)

// toPrintableASCII returns a problem as every encoding of a database can hold it. It may quote any part of
// a message.
func toPrintableASCII(problem string) string {
	return strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' {
			return '?'
		}
		return r
	}, problem)
}

// asConfigError returns what to do about an error of the database that no waiting will mend, and
// nil for any other error.
func asConfigError(err error) error {
	pgErr, ok := errors.AsType[*pgconn.PgError](err)
	switch {
	case !ok:
		return nil
	case pgErr.Code == "42P01", pgErr.Code == "42703": // there is no such table, or column
		return fmt.Errorf("%w; make the table that `forebay outbox --print-schema` prints", err)
	case pgErr.Code == "42501":
		return fmt.Errorf("%w; grant SELECT, UPDATE and DELETE on forebay_outbox", err)
	case strings.HasPrefix(pgErr.Code, "28"), pgErr.Code == "3D000": // the login, or the database
		return fmt.Errorf("%w; correct the database's URL", err)
	}
	return nil
}
