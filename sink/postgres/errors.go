package postgres

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5/pgconn"

	"forebay/raftstate/fence"
)

var errOwnedByOtherCluster = errors.New("the database belongs to another appliance") // of another group: see owner.hold

// isFencedOff reports whether the database must be left alone: it is another group's, or a copy that
// the group does not follow.
func isFencedOff(err error) bool {
	return errors.Is(err, errOwnedByOtherCluster) || errors.As(err, new(fence.Rejection))
}

const codeDiskFull = "53100"

const diskFullRemedy = "the disk of the database server is full: free some space there, or give it a larger one"

type errorClass uint8 // whose fault an error of the database is, and so what to do next

const (
	classTransient     errorClass = iota + 1 // passes by itself: repeat the call soon
	classRowRejected                         // a row's: the same row will be refused again
	classNeedsOperator                       // somebody has to do something: complain, and repeat the call slowly
	classNoPartition                         // the table has no partition for an id: make it, and repeat the call
)

// sqlStates says of the error codes in appendix A of PostgreSQL's manual whose fault they are, and
// what an operator should do (empty: see the server's log). A shorter entry stands for all codes
// that begin so; the longest one that fits counts. A code without an entry is one that nobody has
// foreseen, and the operator's.
var sqlStates = map[string]struct {
	class  errorClass
	remedy string
}{
	"08":         {classTransient, "check that the server runs and can be reached"},
	"08P01":      {classNeedsOperator, "if there is a pooler in between: check which databases, users and startup parameters it takes"},
	"0A000":      {classTransient, ""}, // a change of the table has made a cached plan invalid
	"22":         {classRowRejected, ""},
	"22023":      {classRowRejected, "a parameter in database.url has a value that the server refuses: change it"},
	"23":         {classRowRejected, ""},
	"25006":      {classTransient, "database.url leads to a standby: name all hosts and target_session_attrs=read-write"},
	"25P03":      {classTransient, ""}, // idle in transaction for too long
	"25P04":      {classTransient, ""}, // transaction for too long
	"26":         {classTransient, ""}, // a prepared statement is gone: a pooler has changed servers
	"28":         {classNeedsOperator, "check user and password of database.url and the server's pg_hba.conf"},
	"3D":         {classNeedsOperator, "create the database, or name another one in database.url"},
	"3F":         {classNeedsOperator, "create the schema, or name another one as search_path in database.url"},
	"40":         {classTransient, ""}, // deadlock, serialization
	"42501":      {classNeedsOperator, "grant the role of database.url what it lacks: it should own the tables and may create some"},
	"42601":      {classNeedsOperator, "the server must be PostgreSQL 13 or newer, and nothing in between may change statements"},
	"42703":      {classNeedsOperator, "somebody has changed a table: restore it as the migrations made it"},
	"42704":      {classNeedsOperator, "if database.url has a parameter of that name: remove it"},
	"42804":      {classNeedsOperator, "somebody has changed a table: restore it as the migrations made it"},
	"42883":      {classNeedsOperator, "a procedure is missing: restore it as the migrations made it"},
	"42P01":      {classNeedsOperator, "somebody has removed a table: restore it from a backup, or name an empty database or schema"},
	"42P06":      {classNeedsOperator, "the schema has something of that name, which is not the appliance's: name an empty database or schema"},
	"42P07":      {classNeedsOperator, "the schema has something of that name, which is not the appliance's: name an empty database or schema"},
	"42710":      {classNeedsOperator, "the schema has something of that name, which is not the appliance's: name an empty database or schema"},
	"44":         {classRowRejected, ""},
	"53":         {classTransient, "give the server more disk or memory"},
	codeDiskFull: {classTransient, diskFullRemedy},
	"53300":      {classTransient, "raise max_connections of the server, or lower database.max_pool_size"},
	"54":         {classRowRejected, ""}, // a limit of the program: too large for an index
	"55":         {classTransient, ""},
	"57":         {classTransient, ""}, // shutting down, starting up, cancelled
	"57P03":      {classTransient, "wait until the server has started"},
	"57P04":      {classNeedsOperator, "create the database, or name another one in database.url"},
	"58":         {classTransient, ""},
	"P0001":      {classRowRejected, ""}, // raised by somebody's trigger
	"P0004":      {classRowRejected, ""},
}

// sqlState returns the SQLSTATE of an error, or nothing.
func sqlState(err error) string {
	var pgErr *pgconn.PgError
	if errors.As(err, &pgErr) {
		return pgErr.Code
	}
	return ""
}

func lookupSQLState(code string) (class errorClass, remedy string) {
	for n := len(code); n > 0; n-- {
		if c, ok := sqlStates[code[:n]]; ok {
			return c.class, cmp.Or(c.remedy, "see the server's log")
		}
	}
	return classNeedsOperator, "see the server's log"
}

// classify says whose fault err is. Errors that the database did not send are transient.
func classify(err error) errorClass {
	var pgErr *pgconn.PgError
	switch {
	case !errors.As(err, &pgErr), isQueueLost(err):
		return classTransient
	case pgErr.Code == "23514" && pgErr.ConstraintName == "":
		return classNoPartition // unlike a CHECK constraint, the bounds of a partition have no name
	}
	class, _ := lookupSQLState(pgErr.Code)
	return class
}

// isTooManyConnections reports whether the server has too many connections. It says so, unless so many
// connect at once that the queue of its socket is full.
func isTooManyConnections(err error) bool {
	return sqlState(err) == "53300" || errors.Is(err, syscall.EAGAIN)
}

func remedyFor(err error) string {
	var pgErr *pgconn.PgError
	var dnsErr *net.DNSError
	var certErr *tls.CertificateVerificationError
	switch {
	case errors.As(err, &pgErr):
		_, text := lookupSQLState(pgErr.Code)
		return text
	case errors.Is(err, fence.ErrEpochUnconfirmed):
		return fmt.Sprintf("wait: the cluster decides within %v", fence.LeaseTimeout)
	case errors.As(err, new(fence.Rejection)):
		return "stop that server for good, or name only the right one in database.url; " +
			"or, if the cluster is to go on with that copy, run `forebay database adopt`"
	case errors.Is(err, errOwnedByOtherCluster):
		return "name another database in database.url; or, if this appliance is to take the place of that one, " +
			"stop that one for good and run `forebay database adopt`"
	case isTooManyConnections(err):
		return sqlStates["53300"].remedy
	case strings.Contains(err.Error(), "require_auth"): // the driver has no type for it
		return "the server wants the password in clear text, and the connection has no TLS: give the server a certificate " +
			"and add sslmode=verify-full to database.url, have it ask by scram-sha-256 (pg_hba.conf), " +
			"or add sslmode=disable if nobody can listen"
	case errors.As(err, &certErr):
		return "give the server a certificate for the host in database.url, and name its authority as sslrootcert"
	case errors.As(err, &dnsErr) && dnsErr.IsNotFound:
		return "check the host in database.url, and DNS"
	}
	return sqlStates["08"].remedy
}

// describeError returns the text of err for operators. It leaves out the server's detail and context,
// which quote rows.
func describeError(err error) string {
	var pgErr *pgconn.PgError
	if !errors.As(err, &pgErr) {
		return describeConnectError(err)
	}
	text := fmt.Sprintf("%s (SQLSTATE %s)", pgErr.Message, pgErr.Code)
	if pgErr.ConstraintName != "" {
		text += ", constraint " + pgErr.ConstraintName
	}
	return text
}

// describeWithRemedy returns the text of err for operators, and what they can do.
func describeWithRemedy(err error) string { return describeError(err) + "; " + remedyFor(err) }

// describeConnectError returns the text of an error in one line. That of an attempt to connect has one for each
// address and TLS mode.
func describeConnectError(err error) string {
	var connectErr *pgconn.ConnectError
	if !errors.As(err, &connectErr) {
		return err.Error()
	}
	var lines []string
	for line := range strings.Lines(connectErr.Unwrap().Error()) {
		line = strings.TrimSpace(line)
		if _, cause, ok := strings.Cut(line, "dial error: "); ok {
			line = cause // which names the address, too
		}
		line = strings.Replace(line, "ValidateConnect failed: ", "", 1)
		if !slices.Contains(lines, line) {
			lines = append(lines, line)
		}
	}
	return "cannot connect: " + strings.Join(lines, "; ")
}

// isQueueLost reports whether a statement was refused because its queue belongs to another process:
// see sideEffectsSQL.
func isQueueLost(err error) bool {
	var pgErr *pgconn.PgError
	return errors.As(err, &pgErr) && pgErr.Code == "23502" && pgErr.TableName == "deliveries" && pgErr.ColumnName == "queue"
}

type dataError struct{ error } // an error that is about what the database holds: the database itself works

type rowRejectedError struct{ err error } // the error of a statement whose rows are at fault

func (e *rowRejectedError) Error() string { return "row refused: " + describeError(e.err) }

type commitUnknownError struct{ error } // the error of a commit that was not answered: it may have taken effect
