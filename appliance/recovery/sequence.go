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

const numbersWait = 5 * time.Second // how long a new log waits for the database

// BeginNumbers must be called before messages are accepted. If the log is new, the database may
// have messages that an earlier log of this node has accepted: the new numbers then continue after
// theirs. If the database is down, or other nodes have copies of such messages, nobody knows the
// last number. Then the new ones begin at the Unix time in ns, which no earlier number can have
// reached.
func (g *Guard) BeginNumbers(
	ctx context.Context, store sink.Store, copied func(context.Context) bool,
) error {
	if g.cfg.UsesEmbeddedStore() || g.log.Issued().Seq > 0 {
		return nil
	}
	asking, cancel := context.WithTimeout(ctx, numbersWait)
	defer cancel()
	err := sink.WaitUntilUp(asking, store)
	var stored message.SeqPosition
	if err == nil {
		stored, err = issued(asking, store, g.cfg.NodeID)
	}
	if copied(ctx) || err != nil { // copied must be called in any case
		stored.Seq = uint64(time.Now().UnixNano())
	}
	return g.log.Advance(ctx, stored)
}

// FollowDatabase waits for the database, and has the log's numbers continue after those that the
// database has of this node.
func (g *Guard) FollowDatabase(ctx context.Context, store sink.Store) error {
	if g.cfg.UsesEmbeddedStore() || sink.WaitUntilUp(ctx, store) != nil || g.log.Issued().Seq == 0 { // a new log: see BeginNumbers
		return nil
	}
	stored, err := issued(ctx, store, g.cfg.NodeID)
	if err == nil {
		err = g.followStore(ctx, stored)
	}
	if err != nil && ctx.Err() == nil { // a log that fails ends the process by itself
		g.logger.Warn("It is not known whether the database has later messages of this node than its log.", "err", err)
	}
	return nil
}

// followStore has the log's numbers continue after those that the store has of this node, so that
// none stands for two messages. The store's are higher if the whole data directory is an older
// copy.
func (g *Guard) followStore(ctx context.Context, stored message.SeqPosition) error {
	log := g.log.Issued().Seq // asked after the store, which gets everything from the log
	if stored.Seq <= log {
		return nil
	}
	g.logger.Error("The store has later messages of this node than its log, which is an older copy. "+
		"New messages get numbers behind those. See `forebay verify`.", "store_seq", stored.Seq, "wal_seq", log)
	return g.log.Advance(ctx, stored)
}

// issued asks the database for the last message of a node.
func issued(ctx context.Context, store sink.Store, node uint16) (message.SeqPosition, error) {
	return store.(*postgres.Store).Issued(ctx, node)
}

// lastIssued asks the store of a stopped appliance for the last message of this node.
func lastIssued(ctx context.Context, cfg config.Config) (last message.SeqPosition, err error) {
	if !cfg.UsesEmbeddedStore() {
		if last, err = issuedByDatabase(ctx, cfg); err != nil {
			err = fmt.Errorf("find this node's last message number, "+
				"after which the restored log must continue (start the database first): %w", err)
		}
		return last, err
	}
	head, err := embedded.ReadHead(partDir(cfg, partStore))
	return issuedBy(head, cfg.NodeID), err
}

func issuedBy(h embedded.Head, node uint16) (last message.SeqPosition) {
	if h.ID.Node() == node {
		last = message.SeqPosition{Seq: h.Seq, ID: h.ID}
	}
	return last
}

func issuedByDatabase(ctx context.Context, cfg config.Config) (last message.SeqPosition, err error) {
	url := cfg.Database.URL.Reveal()
	if url == "" {
		return last, errors.New("the database's address was not read from database.url_file")
	}
	tuning := cfg.Database.Settings
	tuning.MinPoolSize, tuning.MaxPoolSize = 0, 1
	store, err := postgres.New(postgres.Config{URL: url, Settings: tuning})
	if err != nil {
		return last, err
	}
	run, stop := context.WithTimeout(ctx, restoreTimeout)
	ended := make(chan error, 1)
	go func() {
		defer stop() // ends the wait after an error that a retry does not cure
		ended <- store.Run(run)
	}()
	if err = sink.WaitUntilUp(run, store); err == nil {
		last, err = issued(run, store, cfg.NodeID)
	}
	stop()
	return last, errors.Join(<-ended, store.Close(), err)
}
