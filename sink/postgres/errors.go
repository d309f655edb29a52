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

var errHeld = errors.New("the database belongs to another appliance") // of another group: see owner.hold

// refused reports whether the database must be left alone: it is another group's, or a copy that
// the group does not follow.
func refused(err error) bool { return errors.Is(err, errHeld) || errors.As(err, new(fence.Rejection)) }

const codeDiskFull = "53100"

const diskFull = "the disk of the database server is full: free some space there, or give it a larger one"

type fault uint8 // whose fault an error of the database is, and so what to do next

const (
	transient   fault = iota + 1 // passes by itself: repeat the call soon
	rowFault                     // a row's: the same row will be refused again
	operator                     // somebody has to do something: complain, and repeat the call slowly
	noPartition                  // the table has no partition for an id: make it, and repeat the call
)

// causes says of the error codes in appendix A of PostgreSQL's manual whose fault they are, and
// what an operator should do (empty: see the server's log). A shorter entry stands for all codes
// that begin so; the longest one that fits counts. A code without an entry is one that nobody has
// foreseen, and the operator's.
var causes = map[string]struct {
	fault  fault
	remedy string
}{
	"08":         {transient, "check that the server runs and can be reached"},
	"08P01":      {operator, "if there is a pooler in between: check which databases, users and startup parameters it takes"},
	"0A000":      {transient, ""}, // a change of the table has made a cached plan invalid
	"22":         {rowFault, ""},
	"22023":      {rowFault, "a parameter in database.url has a value that the server refuses: change it"},
	"23":         {rowFault, ""},
	"25006":      {transient, "database.url leads to a standby: name all hosts and target_session_attrs=read-write"},
	"25P03":      {transient, ""}, // idle in transaction for too long
	"25P04":      {transient, ""}, // transaction for too long
	"26":         {transient, ""}, // a prepared statement is gone: a pooler has changed servers
	"28":         {operator, "check user and password of database.url and the server's pg_hba.conf"},
	"3D":         {operator, "create the database, or name another one in database.url"},
	"3F":         {operator, "create the schema, or name another one as search_path in database.url"},
	"40":         {transient, ""}, // deadlock, serialization
	"42501":      {operator, "grant the role of database.url what it lacks: it should own the tables and may create some"},
	"42601":      {operator, "the server must be PostgreSQL 13 or newer, and nothing in between may change statements"},
	"42703":      {operator, "somebody has changed a table: restore it as the migrations made it"},
	"42704":      {operator, "if database.url has a parameter of that name: remove it"},
	"42804":      {operator, "somebody has changed a table: restore it as the migrations made it"},
	"42883":      {operator, "a procedure is missing: restore it as the migrations made it"},
	"42P01":      {operator, "somebody has removed a table: restore it from a backup, or name an empty database or schema"},
	"42P06":      {operator, "the schema has something of that name, which is not the appliance's: name an empty database or schema"},
	"42P07":      {operator, "the schema has something of that name, which is not the appliance's: name an empty database or schema"},
	"42710":      {operator, "the schema has something of that name, which is not the appliance's: name an empty database or schema"},
	"44":         {rowFault, ""},
	"53":         {transient, "give the server more disk or memory"},
	codeDiskFull: {transient, diskFull},
	"53300":      {transient, "raise max_connections of the server, or lower database.max_pool_size"},
	"54":         {rowFault, ""}, // a limit of the program: too large for an index
	"55":         {transient, ""},
	"57":         {transient, ""}, // shutting down, starting up, cancelled
	"57P03":      {transient, "wait until the server has started"},
	"57P04":      {operator, "create the database, or name another one in database.url"},
	"58":         {transient, ""},
	"P0001":      {rowFault, ""}, // raised by somebody's trigger
	"P0004":      {rowFault, ""},
}

// code returns the SQLSTATE of an error, or nothing.
func code(err error) string {
	var pgErr *pgconn.PgError
	if errors.As(err, &pgErr) {
		return pgErr.Code
	}
	return ""
}

func cause(code string) (of fault, remedy string) {
	for n := len(code); n > 0; n-- {
		if c, ok := causes[code[:n]]; ok {
			return c.fault, cmp.Or(c.remedy, "see the server's log")
		}
	}
	return operator, "see the server's log"
}

// classify says whose fault err is. Errors that the database did not send are transient.
func classify(err error) fault {
	var pgErr *pgconn.PgError
	switch {
	case !errors.As(err, &pgErr), lostQueue(err):
		return transient
	case pgErr.Code == "23514" && pgErr.ConstraintName == "":
		return noPartition // unlike a CHECK constraint, the bounds of a partition have no name
	}
	of, _ := cause(pgErr.Code)
	return of
}

// serverFull reports whether the server has too many connections. It says so, unless so many
// connect at once that the queue of its socket is full.
func serverFull(err error) bool { return code(err) == "53300" || errors.Is(err, syscall.EAGAIN) }

func remedy(err error) string {
	var pgErr *pgconn.PgError
	var noHost *net.DNSError
	var certificate *tls.CertificateVerificationError
	switch {
	case errors.As(err, &pgErr):
		_, text := cause(pgErr.Code)
		return text
	case errors.Is(err, fence.ErrEpochUnconfirmed):
		return fmt.Sprintf("wait: the cluster decides within %v", fence.LeaseTimeout)
	case errors.As(err, new(fence.Rejection)):
		return "stop that server for good, or name only the right one in database.url; " +
			"or, if the cluster is to go on with that copy, run `forebay database adopt`"
	case errors.Is(err, errHeld):
		return "name another database in database.url; or, if this appliance is to take the place of that one, " +
			"stop that one for good and run `forebay database adopt`"
	case serverFull(err):
		return causes["53300"].remedy
	case strings.Contains(err.Error(), "require_auth"): // the driver has no type for it
		return "the server wants the password in clear text, and the connection has no TLS: give the server a certificate " +
			"and add sslmode=verify-full to database.url, have it ask by scram-sha-256 (pg_hba.conf), " +
			"or add sslmode=disable if nobody can listen"
	case errors.As(err, &certificate):
		return "give the server a certificate for the host in database.url, and name its authority as sslrootcert"
	case errors.As(err, &noHost) && noHost.IsNotFound:
		return "check the host in database.url, and DNS"
	}
	return causes["08"].remedy
}

// describe returns the text of err for operators. It leaves out the server's detail and context,
// which quote rows.
func describe(err error) string {
	var pgErr *pgconn.PgError
	if !errors.As(err, &pgErr) {
		return dialing(err)
	}
	text := fmt.Sprintf("%s (SQLSTATE %s)", pgErr.Message, pgErr.Code)
	if pgErr.ConstraintName != "" {
		text += ", constraint " + pgErr.ConstraintName
	}
	return text
}

// explain returns the text of err for operators, and what they can do.
func explain(err error) string { return describe(err) + "; " + remedy(err) }

// dialing returns the text of an error in one line. That of an attempt to connect has one for each
// address and TLS mode.
func dialing(err error) string {
	var connecting *pgconn.ConnectError
	if !errors.As(err, &connecting) {
		return err.Error()
	}
	var lines []string
	for line := range strings.Lines(connecting.Unwrap().Error()) {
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

// lostQueue reports whether a statement was refused because its queue belongs to another process:
// see followSQL.
func lostQueue(err error) bool {
	var pgErr *pgconn.PgError
	return errors.As(err, &pgErr) && pgErr.Code == "23502" && pgErr.TableName == "deliveries" && pgErr.ColumnName == "queue"
}

type answerError struct{ error } // an error that is about what the database holds: the database itself works

type refusal struct{ err error } // the error of a statement whose rows are at fault

func (r *refusal) Error() string { return "row refused: " + describe(r.err) }

type unanswered struct{ error } // the error of a commit that was not answered: it may have taken effect
