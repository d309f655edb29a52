// Package recovery keeps the parts of a data directory together: the log, the replicated state and
// the embedded store. It backs them up, restores and replaces them, and refuses a start that finds
// less than the last one left.
//
//	what a start checks, and notes for the next    guard.go, inventory.go
//	backup, and restore of all parts or one        backup.go
//	whether a message is missing                   audit.go
package recovery

import (
	"context"
	"log/slog"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/sink"
	"forebay/sink/embedded"
	"forebay/wal"
	"forebay/wal/message"
)

// Guard refuses a start if something is missing that the last start has left in the data directory.
type Guard struct {
	*inventory
	logger *slog.Logger

	// From Compare on:
	log    *wal.Log
	group  *raftstate.Group
	former uint64 // last number in the embedded store, if a database has replaced it
}

// Open locks the data directory, and returns an error if a part of it is missing. It must be called
// before the parts are opened, as each begins anew in an empty directory. Close must be called,
// also after an error.
func Open(c config.Config, logger *slog.Logger) (*Guard, error) {
	i, err := openInventory(c)
	if err != nil {
		return nil, err
	}
	if err = i.check(); err == nil && !i.complete() {
		err = i.note(nil) // before the first part is made
	}
	return &Guard{inventory: i, logger: logger}, err
}

// Compare returns an error if a part is behind where it was before: it may be an older copy, or its
// newest file is gone. The log knows how far the embedded store had come. The store must not be
// open yet.
func (g *Guard) Compare(log *wal.Log, group *raftstate.Group) (err error) {
	g.log, g.group = log, group
	if g.former, err = checkFormerStore(g.cfg); err != nil {
		return err
	}
	if known := g.parts[partLog]; known.Any { // also on a first start, which so leaves a log that is not empty
		if err := log.Advance(context.Background(), known.SeqPosition); err != nil {
			return err
		}
	}
	if known := g.parts[partLog]; !known.Any && log.Issued().Seq < known.Seq {
		return refuse(g.cfg, partLog, true, olderCopy)
	}
	if known := g.parts[partState]; !known.Any && group.Opened() < known.Seq {
		return refuse(g.cfg, partState, true, olderCopy)
	}
	if !g.cfg.UsesEmbeddedStore() {
		return nil
	}
	head, err := embedded.ReadHead(partDir(g.cfg, partStore))
	if err != nil {
		return err
	}
	if head.Position < log.StorePosition() {
		if !g.parts[partStore].Any {
			return refuse(g.cfg, partStore, true,
				"lacks its newest changes: a file of it is missing or was cut short, or it is an older copy")
		}
		log.NoteStore(head.Position)
		if err := log.SelfCheck(context.Background()); err != nil { // commits the position, before Opened notes the store
			return err
		}
	}
	return g.followStore(context.Background(), issuedBy(head, g.cfg.NodeID))
}

const olderCopy = "is an older copy, or another node's: it had come further by the last start"

// Opened writes down that all parts are there, and how far they have come.
func (g *Guard) Opened() error {
	err := g.noteParts()
	if err != nil && g.complete() { // on a full disk, for example
		g.warn(err)
		return nil
	}
	return err
}

func (g *Guard) noteParts() error {
	marks := map[string]mark{
		partState:  {SeqPosition: message.SeqPosition{Seq: g.group.Status().AppliedIndex}},
		partLog:    {SeqPosition: g.log.Issued()},
		inDatabase: {Any: !g.cfg.UsesEmbeddedStore()},
	}
	if g.cfg.UsesEmbeddedStore() {
		marks[partStore] = mark{Any: !holdsData(g.cfg, partStore)} // on a full disk it may not have been made yet
	}
	return g.note(marks)
}

// Note writes down how far the parts have come, so that the next start refuses an older copy.
func (g *Guard) Note() {
	if err := g.noteParts(); err != nil {
		g.warn(err)
	}
}

func (g *Guard) warn(err error) {
	g.logger.Warn("The inventory of the data directory could not be written. "+
		"An older copy of a part may go unnoticed at the next start.", "err", err)
}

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
