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

// DataDir refuses a start if something is missing that the last start has left in the data directory.
type DataDir struct {
	*inventory
	logger *slog.Logger

	// From Compare on:
	wal                *wal.Log
	cluster            *raftstate.Node
	formerStoreLastSeq uint64 // last number in the embedded store, if a database has replaced it
}

// Open locks the data directory, and returns an error if a part of it is missing. It must be called
// before the parts are opened, as each begins anew in an empty directory. Close must be called,
// also after an error.
func Open(c config.Config, logger *slog.Logger) (*DataDir, error) {
	i, err := openInventory(c)
	if err != nil {
		return nil, err
	}
	if err = i.checkPartsPresent(); err == nil && !i.isComplete() {
		err = i.saveWatermarks(nil) // before the first part is made
	}
	return &DataDir{inventory: i, logger: logger}, err
}

// CheckNotStale returns an error if a part is behind where it was before: it may be an older copy, or its
// newest file is gone. The log knows how far the embedded store had come. The store must not be
// open yet.
func (d *DataDir) CheckNotStale(log *wal.Log, cluster *raftstate.Node) (err error) {
	d.wal, d.cluster = log, cluster
	if d.formerStoreLastSeq, err = checkFormerStore(d.cfg); err != nil {
		return err
	}
	if recorded := d.parts[partWAL]; recorded.Any { // also on a first start, which so leaves a log that is not empty
		if err := log.AdvanceTo(context.Background(), recorded.SeqPosition); err != nil {
			return err
		}
	}
	if recorded := d.parts[partWAL]; !recorded.Any && log.LastIssued().Seq < recorded.Seq {
		return partError(d.cfg, partWAL, true, staleCopyReason)
	}
	if recorded := d.parts[partRaft]; !recorded.Any && cluster.LastIndexAtOpen() < recorded.Seq {
		return partError(d.cfg, partRaft, true, staleCopyReason)
	}
	if !d.cfg.UsesEmbeddedStore() {
		return nil
	}
	checkpoint, err := embedded.ReadCheckpoint(partDir(d.cfg, partStore))
	if err != nil {
		return err
	}
	if checkpoint.Position < log.StorePosition() {
		if !d.parts[partStore].Any {
			return partError(d.cfg, partStore, true,
				"lacks its newest changes: a file of it is missing or was cut short, or it is an older copy")
		}
		log.SetStorePosition(checkpoint.Position)
		if err := log.SelfCheck(context.Background()); err != nil { // commits the position, before Opened notes the store
			return err
		}
	}
	return d.advanceSequencePast(context.Background(), lastIssuedInCheckpoint(checkpoint, d.cfg.NodeID))
}

// MarkOpened writes down that all parts are there, and how far they have come.
func (d *DataDir) MarkOpened() error {
	err := d.savePositions()
	if err != nil && d.isComplete() { // on a full disk, for example
		d.warnInventoryNotSaved(err)
		return nil
	}
	return err
}

func (d *DataDir) savePositions() error {
	marks := map[string]watermark{
		partRaft:       {SeqPosition: message.SeqPosition{Seq: d.cluster.Status().AppliedIndex}},
		partWAL:        {SeqPosition: d.wal.LastIssued()},
		databaseMarker: {Any: !d.cfg.UsesEmbeddedStore()},
	}
	if d.cfg.UsesEmbeddedStore() {
		marks[partStore] = watermark{Any: !hasData(d.cfg, partStore)} // on a full disk it may not have been made yet
	}
	return d.saveWatermarks(marks)
}

// RecordPositions writes down how far the parts have come, so that the next start refuses an older copy.
func (d *DataDir) RecordPositions() {
	if err := d.savePositions(); err != nil {
		d.warnInventoryNotSaved(err)
	}
}

func (d *DataDir) warnInventoryNotSaved(err error) {
	d.logger.Warn("The inventory of the data directory could not be written. "+
		"An older copy of a part may go unnoticed at the next start.", "err", err)
}

const backlogQueryTimeout = 10 * time.Second // for the embedded store to say what it still has to send

// checkFormerStore returns an error if a database is configured and the embedded store still has
// messages to send: nobody would send them. Otherwise it returns the last number in that store.
func checkFormerStore(c config.Config) (lastSeq uint64, err error) {
	dir := partDir(c, partStore)
	if c.UsesEmbeddedStore() || !badgerfile.HasDataFiles(dir) {
		return 0, nil
	}
	var store *embedded.Store
	checkpoint, err := embedded.ReadCheckpoint(dir)
	if err == nil {
		store, err = openEmbeddedStore(c)
	}
	if err != nil {
		return 0, fmt.Errorf("look for messages that the embedded store still has to send: %w. "+
			"To give them up, move %s away", err, dir)
	}
	ctx, cancel := context.WithTimeout(context.Background(), backlogQueryTimeout)
	defer cancel()
	counts, err := store.Backlog(ctx)
	if err = errors.Join(err, store.Close()); err != nil {
		return 0, fmt.Errorf("look for messages that the embedded store still has to send: %w", err)
	}
	pending := 0
	for _, n := range counts {
		pending += n.Ready + n.Deferred
	}
	if pending == 0 {
		return lastIssuedInCheckpoint(checkpoint, c.NodeID).Seq, nil
	}
	return 0, fmt.Errorf("%d messages in the embedded store have to be sent, and with a database nobody would: "+
		"start without database.url until `forebay status` shows nothing queued or due later, "+
		"or move %s away, which gives them up", pending, dir)
}

func openEmbeddedStore(cfg config.Config) (*embedded.Store, error) {
	return embedded.Open(embedded.Config{Dir: partDir(cfg, partStore)})
}
