// Package stops connects a node to the journal of stops. Package raftstate/stop states the rules,
// which the comments here refer to by number.
//
//	service.go   recording stops (rule 1)
//	cutoff.go    where a cancellation by reference or account ends
//	check.go     the checks before an insert and before an attempt (rules 2 and 5)
//	isolation.go holding attempts until a node that was isolated has caught up
//	lists.go     changing suppression lists
//	keywords.go  the replies STOP and START
//	senders.go   finding the accounts that a STOP concerns
//	follow.go    making the store's lists follow the journal (rule 3)
//	sweep.go     finishing stops in the store (rule 4)
//	backlog.go   the stops that wait for a quorum or for the store (rule 6)
//
// Two more things can forbid an attempt, and need no journal:
//
//	report_gate.go       reports that have waited for the store
//	provider_opt_outs.go an opt-out at a provider, which bars its fallbacks
package stops

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate"
	"forebay/raftstate/failover"
	"forebay/raftstate/fairshare"
	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/sink/coalesce"
	"forebay/sink/retry"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// recordTimeout outlasts an election, and leaves time to write to the store before a provider gives
// up on its request.
const recordTimeout = 5 * time.Second

// Config configures a Service. All fields are required.
type Config struct {
	Node       uint16
	Cluster    *raftstate.Node
	Format     *compat.Tracker
	Nodes      *admin.NodeRPC
	Store      sink.Store // this node's direct connection
	WAL        WAL
	Channels   Channels
	Dispatcher Dispatcher
	Logger     *slog.Logger
}

// WAL is this node's write-ahead log.
type WAL interface {
	// LastAcceptedID returns zero if the node has never accepted a message.
	LastAcceptedID() message.ID
	CountReports() message.ReportCounts
}

// Channels is implemented by delivery.Router.
type Channels interface {
	CanSendThrough(account, provider string) bool
	CanSendFromNumber(account, numberID string) bool
	ProviderOptOut(r *message.Record) message.Suppression
	ProvidersBefore(r *message.Record) []string
}

// Dispatcher is implemented by dispatch.Dispatcher.
type Dispatcher interface {
	CachedMessagesTo(recipient string) []message.Record
}

// Service records stops, applies them to the store, and checks messages against them.
type Service struct {
	cfg Config

	additions  *coalesce.Batcher[*addition] // concurrent stops share a Raft command
	followers  *coalesce.Batcher[uint64]    // see follow
	suppressed *coalesce.Batcher[recipient] // see suppressPending
	ownStops   *coalesce.Batcher[message.Suppression]
	writeSlots fairshare.Pool // see writeToStore

	unrecorded backlog // stops that are in the store, and wait for a quorum or for room
	unstored   backlog // open STOPs that are in neither the journal nor the store

	allReports     reportGate
	failureReports reportGate
	reportChecks   *coalesce.Batcher[struct{}]

	optOutLookups *coalesce.Batcher[*optOutLookup]
	acceptances   chan sink.OptIn // see OnDeliveryOutcomes

	isolation isolation
	server    serverWatch
	followed  atomic.Pointer[sink.StopPositions] // as this node has last seen them
	finished  atomic.Uint64                      // see stop.Add
}

// New returns a Service. Call Run and RunSweeps.
func New(cfg Config) *Service {
	s := &Service{cfg: cfg}
	s.additions = coalesce.New(s.addBatch, coalesce.Options{})
	s.followers = coalesce.New(s.followBatch, coalesce.Options{PerTenant: true})
	s.suppressed = coalesce.New(s.suppressBatch, coalesce.Options{PerTenant: true})
	s.ownStops = coalesce.New(s.storeOwnStops, coalesce.Options{PerTenant: true})
	s.reportChecks = coalesce.New(s.checkReports, coalesce.Options{PerTenant: true})
	s.optOutLookups = coalesce.New(s.findProviderOptOuts, coalesce.Options{})
	s.acceptances = make(chan sink.OptIn, maxWaitingAcceptances)
	s.writeSlots.SetSize(maxConcurrentWrites)
	s.followed.Store(&sink.StopPositions{})
	return s
}

// Run makes the store's lists follow the journal, and works off the backlogs, until ctx is canceled.
func (s *Service) Run(ctx context.Context) error {
	var loops errgroup.Group
	for _, step := range []func(context.Context){s.followJournal, s.retryUnstored, s.recordUnrecorded} {
		loops.Go(func() error {
			return retry.RunPeriodically(ctx, 0, failover.HeartbeatInterval, func() { step(ctx) })
		})
	}
	loops.Go(func() error {
		return retry.RunPeriodically(ctx, 0, isolationCheckInterval, func() { s.watchIsolation(ctx) })
	})
	loops.Go(func() error { return s.liftProviderOptOuts(ctx) })
	return loops.Wait()
}

// Record adds a cancellation or an erasure to the journal, and returns once the reachable nodes
// have it. It sets the stop's Nonce, and its At if that is zero.
//
// After stop.ErrNotRecorded, the caller must apply the stop to the store. This node then records it when
// the quorum returns. The error is httpapi.ErrTooManyStops if the account's share is full.
func (s *Service) Record(ctx context.Context, entry stop.Stop) error {
	entry = stamped(entry)
	_, err := s.record(ctx, entry)
	s.recordLater(entry, err)
	return err
}

func stamped(entry stop.Stop) stop.Stop {
	if entry.At.IsZero() {
		entry.At = time.Now()
	}
	entry.At = entry.At.UTC().Truncate(time.Microsecond) // the precision of PostgreSQL
	entry.Nonce = rand.Uint64()
	return entry
}

// addition is a stop on its way into the journal.
type addition struct {
	entry    stop.Stop
	position uint64
}

// record adds stamped stops of one account in order, and returns the position of the last one.
func (s *Service) record(ctx context.Context, entries ...stop.Stop) (position uint64, _ error) {
	additions := make([]*addition, len(entries))
	for i, entry := range entries {
		additions[i] = &addition{entry: entry}
	}

	// A stop counts even if its client does not wait for the response.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), recordTimeout)
	defer cancel()
	if err := s.additions.Do(ctx, entries[0].Account, additions...); err != nil {
		if !errors.Is(err, stop.ErrNotRecorded) {
			err = fmt.Errorf("%w: %w", stop.ErrNotRecorded, err)
		}
		return 0, err
	}

	if slices.ContainsFunc(additions, func(a *addition) bool { return a.position == 0 }) {
		return 0, httpapi.ErrTooManyStops
	}
	return additions[len(additions)-1].position, nil
}

func (s *Service) addBatch(ctx context.Context, additions []*addition) error {
	command := stop.Add{Finished: s.finished.Load()}
	for _, a := range additions {
		command.Stops = append(command.Stops, a.entry)
	}

	positions, err := s.cfg.Cluster.Stops.Add(ctx, command)
	switch {
	case errors.Is(err, compat.ErrNotFinalized):
		return errNotFinalized
	case err != nil:
		// err is not wrapped, because its advice is for those who change accounts.
		return fmt.Errorf("%w: %v", stop.ErrNotRecorded, err)
	}

	for i, position := range positions {
		additions[i].position = position
	}
	return nil
}

var errNotFinalized = fmt.Errorf("%w: the upgrade is not finalized", stop.ErrNotRecorded)

// recordLater keeps a stop for which record has returned err, if waiting can help. A cancellation
// that finds its share full is rejected, but an opt-out never is.
func (s *Service) recordLater(entry stop.Stop, err error) {
	isRejected := errors.Is(err, httpapi.ErrTooManyStops) && len(entry.Entries) == 0
	if err == nil || isRejected || errors.Is(err, errNotFinalized) || entry.IsLift() {
		return
	}
	entry.IsLate = len(entry.Entries) > 0
	if !s.unrecorded.add(entry, s.cfg.Store.Health().ServerID) {
		s.cfg.Logger.Debug("Too many stops wait for the journal, so only the store has this one.")
	}
}

// HashAddress returns the stop.Forget.AddressHash of a normalized address.
func (s *Service) HashAddress(address string) (string, error) {
	key, err := s.cfg.Cluster.SigningSecret()
	if err != nil {
		return "", fmt.Errorf("hash address: %w", err)
	}
	mac := hmac.New(sha256.New, []byte(key))
	mac.Write([]byte("erased address " + address))
	return hex.EncodeToString(mac.Sum(nil)[:16]), nil
}

func (s *Service) hasLeader() bool { return s.cfg.Cluster.Members.Leader() != 0 }
