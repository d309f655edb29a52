package postgres

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/raftstate/fence"
)

const (
	// probeTimeout is how long ProbeCurrentDatabase waits for the server.
	probeTimeout = 5 * time.Second
	// failoverProbeTimeout is how long a node waits for the current database before the node asks
	// to switch to another copy. The wait is part of a health check, so it must be shorter than
	// healthCheckTimeout.
	failoverProbeTimeout = time.Second
)

// ProbeCurrentDatabase reports whether the database that the cluster uses is still running, even if
// Config.URL names another database. It connects to the address that the cluster has recorded, with
// the credentials in Config.URL. A server that rejects those credentials, or whose certificate does
// not match, counts as running.
//
// The error is a *sink.UnavailableError if the store cannot probe yet, because it is still waiting
// for the database URL or for the cluster's state.
func (s *Store) ProbeCurrentDatabase(ctx context.Context) (address string, running bool, err error) {
	if s.cfg.Fencer == nil {
		return "", false, nil
	}
	if s.connConfig.Load() == nil {
		return "", false, s.unavailableError()
	}
	state := s.cfg.Fencer.State()
	running, err = s.isCurrentDatabaseRunning(ctx, state, probeTimeout)
	// SQLSTATE class 28 is "invalid authorization specification".
	rejected := strings.HasPrefix(sqlState(err), "28") || isTooManyConnections(err) ||
		errors.As(err, new(*tls.CertificateVerificationError))
	return state.DatabaseAddress, running || rejected, nil
}

// isCurrentDatabaseRunning connects to the address in state with the credentials in Config.URL, and
// reports whether the cluster's current database is a running primary there. The store must have
// loaded its connection settings.
func (db *database) isCurrentDatabaseRunning(
	ctx context.Context, state fence.State, timeout time.Duration,
) (bool, error) {
	if state.DatabaseAddress == "" {
		return false, nil
	}
	network := "tcp"
	if strings.HasPrefix(state.DatabaseAddress, "/") {
		network = "unix"
	}
	cfg := db.newConnConfig()
	dial := cfg.DialFunc
	cfg.Database = state.DatabaseName
	cfg.DialFunc = func(ctx context.Context, _, _ string) (net.Conn, error) {
		return dial(ctx, network, state.DatabaseAddress)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, cfg)
	if err != nil {
		return false, err
	}
	defer conn.Close(ctx)
	info, err := db.inspectDatabase(ctx, conn.PgConn())
	isOwned := err == nil && info.ownerClusterID == db.clusterID
	return isOwned && !info.isStandby && state.MayBeCurrentDatabase(info.ConnectedDatabase), err
}

// SeqRange is an inclusive range of one node's sequence numbers. The range is empty if Last is less
// than First.
type SeqRange struct {
	Node  uint16 `json:"node"`
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
}

// MessageSample identifies a message across clusters, which all use the same sequence numbers.
type MessageSample struct {
	Node       uint16    `json:"node"`
	Seq        uint64    `json:"seq"`
	AcceptedAt time.Time `json:"accepted_at"`
}

// AdoptionCandidate describes a database that the cluster has rejected. See Store.InspectCandidate.
type AdoptionCandidate struct {
	Address             string
	OwnedByOtherCluster bool
	HasOwnMessages      bool   // this cluster's nodes have used it, possibly before a rebuild
	PendingCount        uint64 // messages that the database lists as still to be sent
	MissingCount        uint64 // accepted messages that the database lacks
	RecoverableCount    uint64 // the missing messages that a WAL still holds
	StopPosition        uint64 // the lower of this cluster's sink.StopPositions
	PredatesJournal     bool   // it was last used by a release without the journal of stops
}

// InspectCandidate reads the database in Config.URL without modifying it, even if the cluster has
// rejected that database. accepted covers the messages that the database should have, and inWAL
// covers those of the accepted messages that a WAL still holds. samples are some accepted messages.
func (s *Store) InspectCandidate(
	ctx context.Context, accepted, inWAL []SeqRange, samples []MessageSample,
) (c AdoptionCandidate, err error) {
	if s.connConfig.Load() == nil {
		return c, s.unavailableError()
	}

	defer func() {
		if err != nil {
			err = fmt.Errorf("inspect the database in database.url: %s", describeWithRemedy(err))
		}
	}()

	conn, err := connectOnce(ctx, s.newConnConfig())
	if err != nil {
		return c, err
	}
	defer conn.close(ctx)

	info, err := s.inspectDatabase(ctx, conn.PgConn())
	if err != nil {
		return c, err
	}
	c.Address = info.Address
	c.OwnedByOtherCluster = info.ownerClusterID != "" && info.ownerClusterID != s.clusterID
	if info.ownerClusterID != "" { // a database without an owner may have no tables
		err = conn.QueryRow(ctx, "SELECT count(*) FROM deliveries").Scan(&c.PendingCount)
		if err == nil {
			err = s.inspectStopPositions(ctx, conn.Conn, &c)
		}
	}

	c.MissingCount, c.RecoverableCount = countSeqs(accepted), countSeqs(inWAL)
	c.HasOwnMessages = info.ownerClusterID == s.clusterID
	if err == nil && c.OwnedByOtherCluster {
		// A rebuilt cluster has a new ID, so only the messages can tell whose database this is.
		c.HasOwnMessages, err = hasAnyMessage(ctx, conn.Conn, samples)
	}
	if err != nil || !c.HasOwnMessages {
		return c, err
	}

	storedCount, err := countStoredSeqs(ctx, conn.Conn, accepted)
	if err != nil {
		return c, err
	}
	storedCountInWAL, err := countStoredSeqs(ctx, conn.Conn, inWAL)
	c.MissingCount -= storedCount
	c.RecoverableCount -= storedCountInWAL
	return c, err
}

func (s *Store) inspectStopPositions(ctx context.Context, conn *pgx.Conn, c *AdoptionCandidate) error {
	p, err := s.readStopPositions(ctx, conn)
	if sqlState(err) == "42P01" { // undefined_table
		c.PredatesJournal = true
		return nil
	}
	c.StopPosition = min(p.Lists, p.Messages)
	return err
}

const findSamplesSQL = `/* find_samples */ SELECT EXISTS (
	SELECT FROM unnest($1::int4[], $2::int8[], $3::timestamptz[]) AS s (node, seq, accepted_at),
	LATERAL (SELECT FROM messages m WHERE m.node = s.node AND m.seq > 0 AND m.seq = s.seq
		AND m.accepted_at = s.accepted_at LIMIT 1) found)`

func hasAnyMessage(ctx context.Context, conn *pgx.Conn, samples []MessageSample) (found bool, err error) {
	n := len(samples)
	nodes, seqs, times := make([]int32, n), make([]int64, n), make([]time.Time, n)
	for i, s := range samples {
		nodes[i], seqs[i], times[i] = int32(s.Node), int64(s.Seq), s.AcceptedAt
	}
	err = conn.QueryRow(ctx, findSamplesSQL, nodes, seqs, times).Scan(&found)
	return found, err
}

func countSeqs(ranges []SeqRange) (count uint64) {
	for _, r := range ranges {
		if r.Last >= r.First {
			count += r.Last - r.First + 1
		}
	}
	return count
}

const countStoredSeqsSQL = `/* count_stored_seqs */ SELECT coalesce(sum(stored), 0)::int8
	FROM unnest($1::int4[], $2::int8[], $3::int8[]) AS r (node, first_seq, last_seq),
	LATERAL (SELECT count(DISTINCT seq) AS stored FROM messages m
		WHERE m.node = r.node AND seq > 0 AND seq BETWEEN first_seq AND last_seq) counted`

func countStoredSeqs(ctx context.Context, conn *pgx.Conn, ranges []SeqRange) (count uint64, err error) {
	var nodes []int32
	var firstSeqs, lastSeqs []int64
	for _, r := range ranges {
		first, last := seqRange(r.First, r.Last)
		nodes = append(nodes, int32(r.Node))
		firstSeqs, lastSeqs = append(firstSeqs, first), append(lastSeqs, last)
	}
	err = conn.QueryRow(ctx, countStoredSeqsSQL, nodes, firstSeqs, lastSeqs).Scan(&count)
	return count, err
}
