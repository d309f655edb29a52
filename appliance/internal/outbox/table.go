package outbox

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"hash/crc32"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/sink/store/postgres"
	"forebay/wal/message"
)

// SchemaSQL is the SQL that creates the outbox table and its index.
//
//go:embed schema.sql
var SchemaSQL string

const (
	connectTimeout     = 10 * time.Second
	transactionTimeout = 30 * time.Second
)

// table is the outbox table in the application's database. It is safe for concurrent use.
type table struct {
	pool *pgxpool.Pool
	// anyQuerySucceeded is set once a query has succeeded. From then on, an error that suggests a
	// wrong database URL no longer makes the poller exit; see isWrongDatabaseURL.
	anyQuerySucceeded atomic.Bool
}

func openTable(cfg Config) (*table, error) {
	c, err := postgres.ParseURL(cfg.DatabaseURL)
	if err != nil {
		return nil, err
	}

	if cfg.Dial != nil {
		c.ConnConfig.DialFunc = cfg.Dial
	}
	if cfg.RereadDatabaseURL != nil {
		c.BeforeConnect = func(_ context.Context, connCfg *pgx.ConnConfig) error {
			url := cfg.RereadDatabaseURL()
			if latest, err := postgres.ParseURL(url); err == nil && url != "" {
				connCfg.User, connCfg.Password = latest.ConnConfig.User, latest.ConnConfig.Password
			}
			return nil
		}
	}

	c.MaxConns = maxConcurrentBatches
	c.ConnConfig.ConnectTimeout = cmp.Or(c.ConnConfig.ConnectTimeout, connectTimeout)
	// If the URL has several hosts, or its host has several addresses, skip the standbys.
	c.ConnConfig.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsReadWrite

	// Do not use prepared statements: behind pgbouncer, each transaction may run on a different
	// server connection.
	c.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeExec
	// Request UTF-8 explicitly, because the client encoding defaults to the database's encoding.
	c.ConnConfig.RuntimeParams["client_encoding"] = "UTF8"
	if c.ConnConfig.RuntimeParams["application_name"] == "" {
		c.ConnConfig.RuntimeParams["application_name"] = "forebay outbox"
	}

	pool, err := pgxpool.NewWithConfig(context.Background(), c)
	if err != nil {
		return nil, fmt.Errorf("create connection pool: %w", err)
	}
	return &table{pool: pool}, nil
}

func (t *table) close() { t.pool.Close() }

// accountsWithRowsSQL lists the accounts that have rows waiting in the outbox. It uses a loose
// index scan, which jumps from one account to the next, so the query's cost does not depend on the
// number of rows per account.
const accountsWithRowsSQL = `WITH RECURSIVE waiting (name) AS (
		SELECT min(coalesce(account, '')) FROM forebay_outbox WHERE problem IS NULL
		UNION ALL
		SELECT (SELECT min(coalesce(account, '')) FROM forebay_outbox
			WHERE problem IS NULL AND coalesce(account, '') > name)
		FROM waiting WHERE name IS NOT NULL)
	SELECT ARRAY(SELECT name FROM waiting WHERE name IS NOT NULL)`

// sessionStateSQL tells whether the result of accountsWithRowsSQL can be trusted. A standby may
// lack the latest rows, and row-level security hides rows without an error.
const sessionStateSQL = `SELECT
	current_setting('transaction_read_only')::bool, row_security_active('forebay_outbox')`

// listPendingAccounts returns the accounts that have rows waiting to be submitted. In the result,
// the empty string stands for the account that owns the API key.
func (t *table) listPendingAccounts(ctx context.Context) (accounts []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, transactionTimeout)
	defer cancel()
	var readOnly, hasRowSecurity bool
	// Query the session's state first. A row-level security policy can make accountsWithRowsSQL
	// fail, and the session's state is then needed to diagnose that failure.
	var queries pgx.Batch
	queries.Queue(sessionStateSQL).QueryRow(func(r pgx.Row) error {
		return r.Scan(&readOnly, &hasRowSecurity)
	})
	queries.Queue(accountsWithRowsSQL).QueryRow(func(r pgx.Row) error { return r.Scan(&accounts) })
	err = t.pool.SendBatch(ctx, &queries).Close()
	switch {
	case readOnly:
		err = pgconn.ErrReadOnlyConnection
	case hasRowSecurity:
		err = cmp.Or(t.checkRowSecurity(ctx), err)
	}
	if err != nil {
		return nil, t.handleError(fmt.Errorf("read the outbox: %w", err))
	}
	t.anyQuerySucceeded.Store(true)
	return accounts, nil
}

// rowSecurityCheckSQL returns the poller's role and the text of a second query. That query lists
// the poller's SQL commands from which row-level security may hide some rows.
//
// A command reaches a row if one permissive policy and all restrictive policies admit the row
// (PostgreSQL manual, "Row Security Policies" and "pg_policy"). A condition such as current_user =
// 'poller' has the same value for every row, so the second query evaluates the condition. A
// condition that reads a column (a VAR node in polqual) counts as false, because the poller cannot
// test rows that it cannot see. Role 0 is PUBLIC.
const rowSecurityCheckSQL = `WITH policy AS (
		SELECT polcmd::text, polpermissive, CASE WHEN polqual::text LIKE '%{VAR %' THEN 'false'
			ELSE '(' || pg_get_expr(polqual, polrelid) || ')' END AS condition
		FROM pg_policy WHERE polrelid = 'forebay_outbox'::regclass AND (0 = ANY (polroles)
			OR polroles && ARRAY(SELECT oid FROM pg_roles WHERE pg_has_role(oid, 'USAGE')))
	), command AS (
		SELECT name,
			(SELECT coalesce(string_agg(condition, ' OR '), 'false') FROM policy
				WHERE polcmd IN (code, '*') AND polpermissive) AS permissive,
			(SELECT coalesce(string_agg(condition, ' AND '), 'true') FROM policy
				WHERE polcmd IN (code, '*') AND NOT polpermissive) AS restrictive
		FROM (VALUES ('r', 'SELECT'), ('w', 'UPDATE'), ('d', 'DELETE')) c (code, name))
	SELECT quote_ident(current_user), format('SELECT ARRAY(%s)', string_agg(
		format('SELECT %L WHERE ((%s) AND %s) IS NOT TRUE', name, permissive, restrictive),
		' UNION ALL '))
	FROM command`

// checkRowSecurity returns a configError unless the table's row-level security policies let the
// poller read, update and delete every row.
func (t *table) checkRowSecurity(ctx context.Context) error {
	var role, restrictedCommandsSQL string
	err := t.pool.QueryRow(ctx, rowSecurityCheckSQL).Scan(&role, &restrictedCommandsSQL)
	if err != nil {
		return err
	}
	var commands []string
	err = t.pool.QueryRow(ctx, restrictedCommandsSQL).Scan(&commands)
	remedy := "run CREATE POLICY poller ON forebay_outbox TO " + role + " USING (true), and " +
		"exempt the role from all restrictive policies"
	switch {
	// A policy's condition has read an invalid value (SQLSTATE class 22), has read a missing
	// setting (class 42), or has raised an exception (class P0).
	case hasSQLStateClass(err, "22", "42", "P0"):
		return configErrorf("row-level security on forebay_outbox fails for the role %s: %w; %s",
			role, err, remedy)
	case err != nil || len(commands) == 0:
		return err
	}
	return configErrorf("row-level security on forebay_outbox restricts %s for the role %s; %s",
		strings.Join(commands, ", "), role, remedy)
}

// beginSQL starts a transaction with an idle timeout. If a poller's machine disappears, the timeout
// makes PostgreSQL abort the transaction, so that other pollers can take its locks.
//
// beginSQL also sets enable_sort to off. The outbox table is usually empty, so during a backlog the
// planner greatly underestimates its size. The planner might then sort the whole backlog for every
// batch instead of using the index.
var beginSQL = fmt.Sprintf(`BEGIN ISOLATION LEVEL READ COMMITTED;
	SET LOCAL idle_in_transaction_session_timeout = %d;
	SET LOCAL enable_sort = off`, transactionTimeout.Milliseconds())

// lockAccountSQL tries to lock an account until the transaction ends. $1 is a hash of the account's
// name. The lock's key includes the table's OID, to avoid collisions with the application's own
// advisory locks.
const lockAccountSQL = `SELECT
	pg_try_advisory_xact_lock('forebay_outbox'::regclass::oid::int, $1::int)`

// prioritySQL is a row's message.Priority. It must match the index in schema.sql.
const prioritySQL = `CASE regexp_replace(message::text, '\\.', '', 'g')::json->>'priority'
	WHEN 'critical' THEN 0 WHEN 'high' THEN 1 WHEN 'low' THEN 3 ELSE 2 END`

// lockRowsSQL selects and locks one account's outbox rows, down to the priority $3. It skips rows
// that the application has locked, because a poller that waited for those rows would delay the
// messages of other accounts. The ORDER BY clause must match the index in schema.sql.
const lockRowsSQL = `SELECT id, message::text,
		date_part('epoch', created_at), date_part('epoch', clock_timestamp()), ` + prioritySQL + `
	FROM forebay_outbox WHERE problem IS NULL AND coalesce(account, '') = $1
		AND ` + prioritySQL + ` <= $3::int
	ORDER BY ` + prioritySQL + `, created_at
	LIMIT $2 FOR UPDATE SKIP LOCKED`

const (
	deleteRowsSQL      = "DELETE FROM forebay_outbox WHERE id = ANY ($1)"
	markRowRejectedSQL = "UPDATE forebay_outbox SET problem = $2 WHERE id = $1"
)

// rowChanges lists the changes to make to the outbox table after a batch has been submitted.
type rowChanges struct {
	acceptedIDs []string          // the rows to delete
	problemByID map[string]string // the rows that can never be submitted, with the reasons
}

func (c rowChanges) count() int { return len(c.acceptedIDs) + len(c.problemByID) }

var errAccountLocked = errors.New("another poller holds the account's advisory lock")

// withLockedRows locks an account's next rows down to the priority lowest, passes them to process,
// and commits the changes that process returns. withLockedRows returns errAccountLocked if another
// poller is processing the account.
func (t *table) withLockedRows(
	ctx context.Context, account string, lowest message.Priority,
	process func(context.Context, []row) rowChanges,
) error {
	ctx, cancel := context.WithTimeout(ctx, transactionTimeout)
	defer cancel()
	err := pgx.BeginTxFunc(ctx, t.pool, pgx.TxOptions{BeginQuery: beginSQL}, func(tx pgx.Tx) error {
		var locked bool
		accountHash := int32(crc32.ChecksumIEEE([]byte(account)))
		err := tx.QueryRow(ctx, lockAccountSQL, accountHash).Scan(&locked)
		if err != nil {
			return err
		}
		if !locked {
			return errAccountLocked
		}
		// If Query fails, CollectRows below returns the error.
		result, _ := tx.Query(ctx, lockRowsSQL, account, maxBatchRows, int(lowest))
		rows, err := pgx.CollectRows(result, pgx.RowToStructByPos[row])
		if err != nil {
			return err
		}
		return applyChanges(ctx, tx, process(ctx, rows))
	})
	if err == nil || errors.Is(err, errAccountLocked) {
		return err
	}
	return t.handleError(fmt.Errorf("process outbox batch: %w", err))
}

// applyChanges deletes and updates outbox rows that tx has locked. It returns a configError if the
// database silently ignores a change, for example because of a trigger. The unchanged row would
// stay in the outbox, so without this error the poller would post it forever.
func applyChanges(ctx context.Context, tx pgx.Tx, changes rowChanges) error {
	var statements pgx.Batch
	changedCount := 0
	countChanges := func(tag pgconn.CommandTag) error {
		changedCount += int(tag.RowsAffected())
		return nil
	}
	if len(changes.acceptedIDs) > 0 {
		statements.Queue(deleteRowsSQL, changes.acceptedIDs).Exec(countChanges)
	}
	for id, problem := range changes.problemByID {
		statements.Queue(markRowRejectedSQL, id, toPrintableASCII(problem)).Exec(countChanges)
	}
	if err := tx.SendBatch(ctx, &statements).Close(); err != nil {
		return err
	}
	if changedCount < changes.count() {
		return configErrorf("the database deleted or updated only %d of %d rows; remove the "+
			"trigger, rule or row-level security policy on forebay_outbox that prevents the change",
			changedCount, changes.count())
	}
	return nil
}

// toPrintableASCII replaces everything but printable ASCII with "?", so that a rejection's text can
// be stored in any database encoding. The text can contain arbitrary characters, because it may
// quote the rejected message.
func toPrintableASCII(problem string) string {
	return strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' {
			return '?'
		}
		return r
	}, problem)
}

// handleError handles a database error. It closes the pool's connections, because the server may
// have failed or become a standby. New connections may then reach the new primary.
//
// It returns err with added advice for the operator. If retrying cannot help, the result is a
// configError.
func (t *table) handleError(err error) error {
	t.pool.Reset()
	code := sqlState(err)
	// Class 28 is a failed login, and 3D000 is a database that does not exist.
	loginFailed := hasSQLStateClass(err, "28") || code == "3D000"
	switch {
	case errors.Is(err, pgconn.ErrReadOnlyConnection), code == "25006": // read_only_sql_transaction
		return fmt.Errorf("%w; the poller reconnects until the database URL leads to a writable "+
			"primary instead of a standby", err)
	case loginFailed, !t.anyQuerySucceeded.Load() && isWrongDatabaseURL(err):
		return configErrorf("%w; correct the database URL", err)
	case postgres.IsUnverifiedPublicServer(err):
		err = fmt.Errorf("%w; %s", err, postgres.PublicServerRemedy)
		if !t.anyQuerySucceeded.Load() {
			return configError{err}
		}
	case code == "42P01", code == "42703": // undefined_table, undefined_column
		return configErrorf("%w; create the table using `forebay outbox --print-schema`", err)
	case code == "42501": // insufficient_privilege
		return configErrorf("%w; grant SELECT, UPDATE and DELETE on forebay_outbox", err)
	}
	return err
}

// sqlState returns the code of err (appendix A of the PostgreSQL manual), or "" if err did not come
// from the server.
func sqlState(err error) string {
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok {
		return pgErr.Code
	}
	return ""
}

// hasSQLStateClass reports whether the SQLSTATE code of err starts with one of the given
// two-character classes.
func hasSQLStateClass(err error, classes ...string) bool {
	code := sqlState(err)
	return len(code) >= 2 && slices.Contains(classes, code[:2])
}

// pgbouncerLoginErrorPattern matches the errors that PgBouncer returns when the connection URL is
// wrong. The SQLSTATE does not identify these errors, because PgBouncer uses 08P01 both for them
// and for temporary errors. The error texts are from PgBouncer 1.18.
var pgbouncerLoginErrorPattern = regexp.MustCompile(`no such (database|user)|does not exist|` +
	`authentication failed|unsupported startup parameter|SSL required`)

// isWrongDatabaseURL reports whether err is a connection failure caused by a mistake in the
// database URL.
func isWrongDatabaseURL(err error) bool {
	connectErr, ok := errors.AsType[*pgconn.ConnectError](err)
	if !ok {
		return false
	}
	// A refusal of TLS counts only if the URL allows no plaintext fallback. With sslmode=prefer,
	// err mentions the refusal even if the connection failed for another reason.
	isPlaintext := func(c *pgconn.FallbackConfig) bool { return c.TLSConfig == nil }
	lacksRequiredTLS := strings.Contains(err.Error(), "server refused TLS connection") &&
		!slices.ContainsFunc(connectErr.Config.Fallbacks, isPlaintext)
	// SQLSTATE classes 22 and 42 indicate an invalid parameter or a missing CONNECT privilege.
	rejectedByServer := hasSQLStateClass(err, "22", "42") ||
		(sqlState(err) == "08P01" && pgbouncerLoginErrorPattern.MatchString(err.Error()))
	return rejectedByServer || lacksRequiredTLS || isMisconfiguredURL(err)
}
