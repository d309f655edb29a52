package recovery

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/sink/embedded"
	"forebay/wal"
	"forebay/wal/badgerfile"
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

const askTimeout = 10 * time.Second // for the embedded store to say what it still has to send

// checkFormerStore returns an error if a database is configured and the embedded store still has
// messages to send: nobody would send them. Otherwise it returns the last number in that store.
func checkFormerStore(c config.Config) (last uint64, err error) {
	dir := partDir(c, partStore)
	if c.UsesEmbeddedStore() || !badgerfile.HasDataFiles(dir) {
		return 0, nil
	}
	var store *embedded.Store
	head, err := embedded.ReadHead(dir)
	if err == nil {
		store, err = openStopped(c)
	}
	if err != nil {
		return 0, fmt.Errorf("look for messages that the embedded store still has to send: %w. "+
			"To give them up, move %s away", err, dir)
	}
	ctx, cancel := context.WithTimeout(context.Background(), askTimeout)
	defer cancel()
	counts, err := store.Backlog(ctx)
	if err = errors.Join(err, store.Close()); err != nil {
		return 0, fmt.Errorf("look for messages that the embedded store still has to send: %w", err)
	}
	waiting := 0
	for _, n := range counts {
		waiting += n.Ready + n.Deferred
	}
	if waiting == 0 {
		return issuedBy(head, c.NodeID).Seq, nil
	}
	return 0, fmt.Errorf("%d messages in the embedded store have to be sent, and with a database nobody would: "+
		"start without database.url until `forebay status` shows nothing queued or due later, "+
		"or move %s away, which gives them up", waiting, dir)
}

func openStopped(cfg config.Config) (*embedded.Store, error) {
	return embedded.Open(embedded.Config{Dir: partDir(cfg, partStore)})
}
