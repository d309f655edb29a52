package postgres

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
)

func TestClassifyPostgresErrors(t *testing.T) {
	for code, want := range map[string]errorClass{
		"08000": errorClassTransient, "08006": errorClassTransient, "08P01": errorClassNeedsOperator,
		"0A000": errorClassTransient,
		"21000": errorClassNeedsOperator, // cardinality_violation, which would be a bug in Forebay's SQL
		"22P05": errorClassRowRejected, "22P02": errorClassRowRejected, "22003": errorClassRowRejected,
		"22021": errorClassRowRejected, "22001": errorClassRowRejected,
		"23502": errorClassRowRejected, "23503": errorClassRowRejected, "23505": errorClassRowRejected,
		"23P01": errorClassRowRejected,
		"23514": errorClassNoPartition, // check_violation without a constraint name
		"25006": errorClassTransient, "25P02": errorClassNeedsOperator, "25P03": errorClassTransient,
		"26000": errorClassTransient,
		"28000": errorClassNeedsOperator, "28P01": errorClassNeedsOperator,
		"3D000": errorClassNeedsOperator, "3F000": errorClassNeedsOperator,
		"40001": errorClassTransient, "40P01": errorClassTransient, "40003": errorClassTransient,
		"42501": errorClassNeedsOperator, "42P01": errorClassNeedsOperator, "42703": errorClassNeedsOperator,
		"42804": errorClassNeedsOperator,
		"44000": errorClassRowRejected,
		"53000": errorClassTransient, "53100": errorClassTransient, "53200": errorClassTransient,
		"53300": errorClassTransient, "53400": errorClassTransient,
		"54000": errorClassRowRejected, "54001": errorClassRowRejected,
		"55000": errorClassTransient, "55006": errorClassTransient, "55P03": errorClassTransient,
		"57014": errorClassTransient, "57P01": errorClassTransient, "57P02": errorClassTransient,
		"57P03": errorClassTransient, "57P04": errorClassNeedsOperator, "57P05": errorClassTransient,
		"58000": errorClassTransient, "58030": errorClassTransient,
		"F0000": errorClassNeedsOperator, "HV000": errorClassNeedsOperator,
		"P0000": errorClassNeedsOperator, "P0001": errorClassRowRejected, "P0004": errorClassRowRejected,
		"XX000": errorClassNeedsOperator, "XX001": errorClassNeedsOperator, "XX002": errorClassNeedsOperator,
		"": errorClassNeedsOperator, "?": errorClassNeedsOperator,
	} {
		err := fmt.Errorf("insert: %w", &pgconn.PgError{Severity: "ERROR", Code: code})
		if got := classify(err); got != want {
			t.Errorf("classify(%q) = %v, want %v", code, got, want)
		}
		if remedyFor(err) == "" {
			t.Errorf("%q has no remedy", code)
		}
	}
	if got := classify(&pgconn.PgError{Code: "23514", ConstraintName: "no_secrets"}); got != errorClassRowRejected {
		t.Errorf("classify(CHECK violation) = %v, want classRowRejected", got)
	}
	for _, err := range []error{
		io.ErrUnexpectedEOF, net.ErrClosed, &net.OpError{Op: "dial", Err: errors.New("refused")},
		context.DeadlineExceeded, errors.New("conn closed"),
	} {
		if got := classify(err); got != errorClassTransient {
			t.Errorf("classify(%v) = %v, want classTransient", err, got)
		}
	}
}

// TestErrorRemedyMatchesCause checks that an error's remedy (the advice for operators) fits the
// error's specific cause, and is not just generic advice for that class of errors.
func TestErrorRemedyMatchesCause(t *testing.T) {
	t.Parallel()
	for code, want := range map[string]string{
		"42501": "grant", "42P01": "table was dropped", "42703": "table was altered", "42601": "statement",
		"42704": "parameter", "42P07": "empty database",
		"28P01": "password", "3D000": "create the database", "53300": "max_connections", "53100": "disk",
		"42939": "server's log", "XX000": "server's log",
	} {
		if got := remedyFor(&pgconn.PgError{Code: code}); !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", code, got, want)
		}
	}
	for want, err := range map[string]error{
		"DNS":         &net.DNSError{IsNotFound: true},
		"sslrootcert": &tls.CertificateVerificationError{Err: x509.UnknownAuthorityError{}}, "can be reached": io.EOF,
	} {
		if got := remedyFor(fmt.Errorf("connect: %w", err)); !strings.Contains(got, want) {
			t.Errorf("%v: got %q, want %q", err, got, want)
		}
	}
}

// TestDescribeErrorOmitsRowData checks that the error fields that may quote a row are left out.
func TestDescribeErrorOmitsRowData(t *testing.T) {
	err := fmt.Errorf("insert: %w",
		&pgconn.PgError{Code: "23514", Message: "violates check constraint", ConstraintName: "no_secrets",
			Detail: "Failing row contains (private)", Where: "COPY messages, line 1: private", Hint: "private"})
	got := describeError(err)
	if strings.Contains(got, "private") || !strings.Contains(got, "23514") || !strings.Contains(got, "no_secrets") {
		t.Errorf("describeError() = %q, want the code and the constraint but no row data", got)
	}
}

// TestConnectErrorDescriptionIsOneLine checks that the description of a connection error is a
// single line that names each cause once, even if the driver made several connection attempts.
func TestConnectErrorDescriptionIsOneLine(t *testing.T) {
	_, err := pgconn.Connect(t.Context(), "postgres://u:hunter2@127.0.0.1:1/d")
	if want := "cannot connect: dial tcp 127.0.0.1:1: connect: connection refused"; describeError(err) != want {
		t.Errorf("describeError() = %q, want %q", describeError(err), want)
	}
}

func TestCommitIsUnconfirmedUnlessServerReportsRollback(t *testing.T) {
	for _, test := range []struct {
		err  error
		want bool
	}{
		{nil, false},
		{&pgconn.PgError{SeverityUnlocalized: "ERROR", Code: "40001"}, false},
		{&pgconn.PgError{SeverityUnlocalized: "FATAL", Code: "57P01"}, true},
		{&pgconn.PgError{Severity: "FATAL", Code: "08P01"}, true}, // PgBouncer has lost the server
		{errors.New("connection reset"), true},
	} {
		if got := errors.As(classifyCommitError(t.Context(), test.err), new(unconfirmedCommitError)); got != test.want {
			t.Errorf("%v: unconfirmed: %v, want %v", test.err, got, test.want)
		}
	}
}

func TestOnlyAPoolersLimitOnClientsCountsAsTooManyConnections(t *testing.T) {
	for text, want := range map[string]bool{
		"08P01 no more connections allowed (max_client_conn)":                       true,
		"08P01 client connections exceeded (max_db_client_connections)":             true,
		"XX000 Max client connections reached":                                      true,
		"XX000 max clients reached in session mode":                                 true,
		"08P01 server login has been failing, try again later (server_login_retry)": false,
		"08P01 SASL authentication failed":                                          false,
		"XX000 Tenant or user not found":                                            false,
		`42704 unrecognized configuration parameter "max_client_conn"`:              false,
	} {
		code, text, _ := strings.Cut(text, " ")
		err := &pgconn.PgError{Code: code, Message: text}
		if isTooManyConnections(err) != want || (classify(err) == errorClassTransient) != want {
			t.Errorf("%v has class %d; want too many connections: %v", err, classify(err), want)
		}
	}
}
