package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/appliance/config"
	"forebay/sink"
	"forebay/sink/store/embedded"
	"forebay/sink/store/postgres"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// initSequenceTimeout is how long InitSequence waits for the database.
const initSequenceTimeout = 5 * time.Second

// InitSequence chooses the first sequence number of a new WAL. It must be called before anything is
// appended. It is safe for concurrent use, and does nothing once it has succeeded.
//
// The database may hold messages that this node accepted with a previous WAL. The new WAL then
// continues after the highest sequence number of those messages.
//
// In two cases the highest sequence number is unknown: when the database is down, and when other
// nodes hold replicas from the previous WAL. The first sequence number is then the current Unix
// time in nanoseconds, which is higher than any earlier sequence number.
func (d *DataDir) InitSequence(
	ctx context.Context, store sink.Store, peersHaveReplicas func(context.Context) bool,
) error {
	_, err, _ := d.sequenceInit.Do("", func() (any, error) {
		if d.hasSequence.Load() || d.cfg.UsesEmbeddedStore() || d.wal.LastIssuedPosition().Seq > 0 {
			return nil, nil
		}

		err := d.chooseFirstSequence(ctx, store, peersHaveReplicas)
		d.hasSequence.Store(err == nil)
		return nil, err
	})
	return err
}

func (d *DataDir) chooseFirstSequence(
	ctx context.Context, store sink.Store, peersHaveReplicas func(context.Context) bool,
) error {
	queryCtx, cancel := context.WithTimeout(ctx, initSequenceTimeout)
	defer cancel()
	err := sink.WaitUntilUp(queryCtx, store)
	var lastStoredPosition message.SeqPosition
	if err == nil {
		lastStoredPosition, err = queryLastStoredPosition(queryCtx, store, d.cfg.NodeID)
	}
	// peersHaveReplicas comes first in the condition so that it runs even if the database query
	// failed. In that case the call is needed only for its side effect: it waits for the other
	// nodes to respond.
	if peersHaveReplicas(ctx) || err != nil {
		lastStoredPosition.Seq = uint64(time.Now().UnixNano())
	}
	return d.wal.AdvanceSequenceTo(ctx, lastStoredPosition)
}

// SyncSequenceWithDatabase waits until the database is up, and then advances the WAL's sequence
// number past the highest one that the database has for this node. It logs errors and always
// returns nil.
func (d *DataDir) SyncSequenceWithDatabase(ctx context.Context, store sink.Store) error {
	// A new WAL needs no synchronization, because InitSequence chooses its first sequence number.
	if d.cfg.UsesEmbeddedStore() || sink.WaitUntilUp(ctx, store) != nil || d.wal.LastIssuedPosition().Seq == 0 {
		return nil
	}
	lastStoredPosition, err := queryLastStoredPosition(ctx, store, d.cfg.NodeID)
	if err == nil {
		err = d.advanceSequencePast(ctx, lastStoredPosition)
	}
	// Log the error but do not return it. If the cause is a WAL failure, that failure stops the
	// process anyway.
	if err != nil && ctx.Err() == nil {
		d.logger.Warn("cannot check whether the database has newer messages from this node than "+
			"the WAL", "err", err)
	}
	return nil
}

// advanceSequencePast makes the WAL continue numbering after storePosition, so that no sequence
// number is used twice. storePosition is the sequence number and ID of this node's last message in
// the store. The store can be ahead of the WAL if the whole data directory was replaced with an
// older copy.
func (d *DataDir) advanceSequencePast(ctx context.Context, storePosition message.SeqPosition) error {
	// Read the WAL's last sequence number only now, after storePosition was read from the store.
	// Every message passes through the WAL before it reaches the store. With the reads in this
	// order, an up-to-date WAL can never appear to be behind the store.
	walSeq := d.wal.LastIssuedPosition().Seq
	if storePosition.Seq <= walSeq {
		return nil
	}
	d.logger.Error("the store has newer messages from this node than the WAL, which must be an "+
		"older copy; sequence numbers will continue after the store's. See `forebay verify`",
		"store_seq", storePosition.Seq, "wal_seq", walSeq)
	return d.wal.AdvanceSequenceTo(ctx, storePosition)
}

// queryLastStoredPosition returns the sequence number and ID of a node's last message in
// PostgreSQL.
func queryLastStoredPosition(ctx context.Context, store sink.Store, node uint16) (message.SeqPosition, error) {
	return store.(*postgres.Store).LastStoredPosition(ctx, node)
}

// readLastStoredPosition returns the sequence number and ID of this node's last message in the
// store. It is for use while the node is stopped.
func readLastStoredPosition(ctx context.Context, cfg config.Config) (last message.SeqPosition, err error) {
	if !cfg.UsesEmbeddedStore() {
		last, err = lastPositionInDatabase(ctx, cfg)
		if errors.Is(err, compat.ErrIncompatible) {
			err = fmt.Errorf("%w. To return to this release after an upgrade, first restore the "+
				"database to a time before the upgrade was finalized", err)
		} else if err != nil {
			err = fmt.Errorf("find this node's last sequence number, after which the restored "+
				"WAL must continue (start the database first): %w", err)
		}
		return last, err
	}
	checkpoint, err := embedded.ReadCheckpoint(dataComponentDir(cfg, componentStore))
	return lastPositionInCheckpoint(checkpoint, cfg.NodeID), err
}

func lastPositionInCheckpoint(checkpoint embedded.Checkpoint, node uint16) (lastIssued message.SeqPosition) {
	if checkpoint.ID.Node() == node {
		lastIssued = message.SeqPosition{Seq: checkpoint.Seq, ID: checkpoint.ID}
	}
	return lastIssued
}

func lastPositionInDatabase(ctx context.Context, cfg config.Config) (lastPosition message.SeqPosition, err error) {
	url := cfg.Database.URL.Reveal()
	if url == "" {
		return lastPosition, errors.New("the database URL could not be read from database.url_file")
	}
	settings := cfg.Database.Settings
	settings.MinPoolSize, settings.MaxPoolSize = 0, 1
	store, err := postgres.New(postgres.Config{URL: url, Settings: settings})
	if err != nil {
		return lastPosition, err
	}
	runCtx, stop := context.WithTimeout(ctx, restoreTimeout)
	runErr := make(chan error, 1)
	go func() {
		defer stop() // if Run fails permanently, this makes WaitUntilUp below return
		runErr <- store.Run(runCtx)
	}()
	if err = sink.WaitUntilUp(runCtx, store); err == nil {
		lastPosition, err = queryLastStoredPosition(runCtx, store, cfg.NodeID)
	}
	stop()
	// If Run has failed, err says only that the wait was canceled.
	return lastPosition, errors.Join(cmp.Or(<-runErr, err), store.Close())
}
