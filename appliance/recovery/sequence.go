package recovery

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/appliance/config"
	"forebay/sink"
	"forebay/sink/embedded"
	"forebay/sink/postgres"
	"forebay/wal/message"
)

const initSequenceTimeout = 5 * time.Second // how long a new log waits for the database

// InitSequence must be called before messages are accepted. If the log is new, the database may
// have messages that an earlier log of this node has accepted: the new numbers then continue after
// theirs. If the database is down, or other nodes have copies of such messages, nobody knows the
// last number. Then the new ones begin at the Unix time in ns, which no earlier number can have
// reached.
func (d *DataDir) InitSequence(
	ctx context.Context, store sink.Store, peersHaveReplicas func(context.Context) bool,
) error {
	if d.cfg.UsesEmbeddedStore() || d.wal.LastIssued().Seq > 0 {
		return nil
	}
	queryCtx, cancel := context.WithTimeout(ctx, initSequenceTimeout)
	defer cancel()
	err := sink.WaitUntilUp(queryCtx, store)
	var stored message.SeqPosition
	if err == nil {
		stored, err = queryLastIssued(queryCtx, store, d.cfg.NodeID)
	}
	if peersHaveReplicas(ctx) || err != nil { // copied must be called in any case
		stored.Seq = uint64(time.Now().UnixNano())
	}
	return d.wal.AdvanceTo(ctx, stored)
}

// SyncSequenceWithDatabase waits for the database, and has the log's numbers continue after those that the
// database has of this node.
func (d *DataDir) SyncSequenceWithDatabase(ctx context.Context, store sink.Store) error {
	if d.cfg.UsesEmbeddedStore() || sink.WaitUntilUp(ctx, store) != nil || d.wal.LastIssued().Seq == 0 { // a new log: see InitSequence
		return nil
	}
	stored, err := queryLastIssued(ctx, store, d.cfg.NodeID)
	if err == nil {
		err = d.advanceSequencePast(ctx, stored)
	}
	if err != nil && ctx.Err() == nil { // a log that fails ends the process by itself
		d.logger.Warn("It is not known whether the database has later messages of this node than its log.", "err", err)
	}
	return nil
}

// advanceSequencePast has the log's numbers continue after those that the store has of this node, so that
// none stands for two messages. The store's are higher if the whole data directory is an older
// copy.
func (d *DataDir) advanceSequencePast(ctx context.Context, stored message.SeqPosition) error {
	walSeq := d.wal.LastIssued().Seq // asked after the store, which gets everything from the log
	if stored.Seq <= walSeq {
		return nil
	}
	d.logger.Error("The store has later messages of this node than its log, which is an older copy. "+
		"New messages get numbers behind those. See `forebay verify`.", "store_seq", stored.Seq, "wal_seq", walSeq)
	return d.wal.AdvanceTo(ctx, stored)
}

// queryLastIssued asks the database for the last message of a node.
func queryLastIssued(ctx context.Context, store sink.Store, node uint16) (message.SeqPosition, error) {
	return store.(*postgres.Store).LastIssued(ctx, node)
}

// lastIssuedOffline asks the store of a stopped appliance for the last message of this node.
func lastIssuedOffline(ctx context.Context, cfg config.Config) (last message.SeqPosition, err error) {
	if !cfg.UsesEmbeddedStore() {
		if last, err = lastIssuedInDatabase(ctx, cfg); err != nil {
			err = fmt.Errorf("find this node's last message number, "+
				"after which the restored log must continue (start the database first): %w", err)
		}
		return last, err
	}
	checkpoint, err := embedded.ReadCheckpoint(partDir(cfg, partStore))
	return lastIssuedInCheckpoint(checkpoint, cfg.NodeID), err
}

func lastIssuedInCheckpoint(checkpoint embedded.Checkpoint, node uint16) (last message.SeqPosition) {
	if checkpoint.ID.Node() == node {
		last = message.SeqPosition{Seq: checkpoint.Seq, ID: checkpoint.ID}
	}
	return last
}

func lastIssuedInDatabase(ctx context.Context, cfg config.Config) (last message.SeqPosition, err error) {
	url := cfg.Database.URL.Reveal()
	if url == "" {
		return last, errors.New("the database's address was not read from database.url_file")
	}
	settings := cfg.Database.Settings
	settings.MinPoolSize, settings.MaxPoolSize = 0, 1
	store, err := postgres.New(postgres.Config{URL: url, Settings: settings})
	if err != nil {
		return last, err
	}
	runCtx, stop := context.WithTimeout(ctx, restoreTimeout)
	runErr := make(chan error, 1)
	go func() {
		defer stop() // ends the wait after an error that a retry does not cure
		runErr <- store.Run(runCtx)
	}()
	if err = sink.WaitUntilUp(runCtx, store); err == nil {
		last, err = queryLastIssued(runCtx, store, cfg.NodeID)
	}
	stop()
	return last, errors.Join(<-runErr, store.Close(), err)
}
