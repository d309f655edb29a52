package recovery

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"forebay/appliance/config"
	"forebay/sink"
	"forebay/sink/embedded"
	"forebay/sink/postgres"
	"forebay/wal/badgerfile"
	"forebay/wal/disk"
	"forebay/wal/message"
)

// The parts of a data directory. Operators and backups call them the same.
const (
	partState = "raft"  // accounts, plans, keys (hashes)
	partLog   = "wal"   // the log
	partStore = "store" // the embedded store, if that is in use

	inDatabase = "database" // in the inventory, in place of partStore, if messages are stored in a database
)

func partsOf(c config.Config) []string {
	if c.UsesEmbeddedStore() {
		return []string{partState, partLog, partStore}
	}
	return []string{partState, partLog}
}

func partDir(c config.Config, part string) string {
	switch part {
	case partLog:
		return c.WALDir()
	case partState:
		return c.RaftConfig().Dir
	}
	return filepath.Join(c.DataDir, part)
}

func holdsData(c config.Config, part string) bool {
	dir := partDir(c, part)
	switch part {
	case partState:
		info, err := os.Stat(filepath.Join(dir, "raft.db"))
		return err == nil && info.Size() > 0
	case partLog:
		dir = filepath.Join(dir, "db")
	}
	return badgerfile.HasDataFiles(dir)
}

// An inventory remembers, in the file INVENTORY, which parts a data directory has. Each part begins
// anew in an empty directory. So without an inventory nobody would notice that a part was lost with
// all that was in it.
//
// The file is written before the first part is made. So if there is data without it, the inventory
// was lost: then all parts must be there, and it is written again. An inventory is not safe for
// concurrent use.
type inventory struct {
	cfg    config.Config
	home   string          // see homeOf
	parts  map[string]mark // all that are used
	unlock func()
}

// mark is how far a part has come. It never goes back.
type mark struct {
	message.SeqPosition
	Any bool // the next start accepts whatever is there, even nothing: an operator wants that, or the part is new
}

type contents struct {
	Node  uint16          `json:"node"`
	Home  string          `json:"data_dir_id"`
	Parts map[string]mark `json:"parts"`
}

const inventoryFile = "INVENTORY"

func (i *inventory) file() string { return filepath.Join(i.cfg.DataDir, inventoryFile) }

// openInventory locks the data directory, which must exist. The error is badgerfile.ErrInUse if
// another process uses it.
func openInventory(c config.Config) (*inventory, error) {
	unlock, err := badgerfile.LockDir(c.DataDir)
	if err != nil {
		return nil, fmt.Errorf("the data directory %s: %w", c.DataDir, err)
	}
	i := &inventory{cfg: c, parts: map[string]mark{}, unlock: unlock}
	used := partsOf(c)
	var has contents
	err = disk.ReadChecksummedJSON(i.file(), &has)
	i.home = homeOf(c.DataDir, has.Home)
	switch {
	case err == nil && has.Node == c.NodeID:
		maps.Copy(i.parts, has.Parts)
	case err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, disk.ErrCorrupt):
		unlock()
		return nil, err
	case slices.ContainsFunc(used, func(part string) bool { return holdsData(c, part) }): // the inventory was lost
		for _, part := range used {
			i.parts[part] = mark{}
		}
	}
	for _, part := range used {
		if _, known := i.parts[part]; !known {
			i.parts[part] = mark{Any: true}
		}
	}
	return i, nil
}

// homeOf returns the name of a data directory: the known one, unless the directory is a copy, which
// has another inode.
func homeOf(dir, known string) string {
	var at syscall.Stat_t
	_ = syscall.Stat(dir, &at) // can't fail: the directory is open
	inode := fmt.Sprintf("%d-", at.Ino)
	if strings.HasPrefix(known, inode) {
		return known
	}
	return inode + rand.Text()
}

func (i *inventory) Home() string { return i.home }

func (i *inventory) Close() error {
	i.unlock()
	return nil
}

// check returns an error if a part is missing that was there at the last start.
func (i *inventory) check() error {
	for _, part := range partsOf(i.cfg) {
		if part == partStore && i.parts[inDatabase].Any { // the configuration may have been purged, but not the data
			return i.refuseForgotten()
		}
		if i.parts[part].Any {
			continue
		}
		if _, err := os.ReadDir(partDir(i.cfg, part)); errors.Is(err, fs.ErrNotExist) {
			return refuse(i.cfg, part, false, "is missing, and was there at the last start")
		} else if err != nil {
			return err // the part may be there, and unreadable
		}
		if !holdsData(i.cfg, part) {
			return refuse(i.cfg, part, false, "is empty, and was not at the last start")
		}
	}
	return nil
}

func (i *inventory) complete() bool {
	return !slices.ContainsFunc(partsOf(i.cfg), func(part string) bool { return i.parts[part].Any })
}

// note writes down how far the given parts have come.
func (i *inventory) note(marks map[string]mark) error {
	next := maps.Clone(i.parts)
	maps.Copy(next, marks)
	if err := disk.WriteChecksummedJSON(i.file(), contents{i.cfg.NodeID, i.home, next}); err != nil {
		return err
	}
	i.parts = next
	return nil
}

// refuseForgotten is the error if the configuration no longer names the database: nobody would send
// the messages in it.
func (i *inventory) refuseForgotten() error {
	begin := "--empty"
	if holdsData(i.cfg, partStore) { // the store in use before the database
		begin = "--as-is"
	}
	return fmt.Errorf("messages were stored in a database at the last start, and none is configured now. Nothing was changed. "+
		"Set database.url or database.url_file again (of the files in conf.d, those count that end in .yaml). "+
		"To go on without what the database has: `forebay restore --component store %s`", begin)
}

// refuse says what is wrong with a part, and what to do: first what loses least. old means that it
// can be used, but is an older copy or another node's.
func refuse(c config.Config, part string, old bool, what string) error {
	text := ""
	if old && !(part == partState && inCluster(c)) { // a node of a cluster would have forgotten how it voted
		text = fmt.Sprintf("To go on with what is there: `forebay restore --component %s --as-is`. ", part)
	}
	return fmt.Errorf("%s %s. Nothing was changed. If it was moved, put it back. %s%s",
		partDir(c, part), what, text, replace(c, part))
}

// replace says how to replace a part that can't be used.
func replace(c config.Config, part string) string {
	if part == partState && inCluster(c) {
		return "To have this node get the accounts from the others: `forebay restore --component raft --empty`, which asks them first"
	}
	begin := "--empty"
	if part == partState {
		begin += " --yes-lose-accounts"
	}
	return fmt.Sprintf("To restore it from a backup: `forebay restore FILE --component %s`. "+
		"To begin it anew: `forebay restore --component %[1]s %s`, which loses %s", part, begin, loses(part))
}

// inCluster reports whether other nodes have the accounts, too.
func inCluster(c config.Config) bool {
	for node := range c.Cluster.Peers {
		if node != c.NodeID {
			return true
		}
	}
	return false
}

// loses says what is lost if a part begins anew.
func loses(part string) string {
	switch part {
	case partState:
		return "all accounts and keys: every client gets 401 until it has a new key"
	case partLog:
		return "every message that the store does not have yet"
	}
	return "all stored messages, and what became of them"
}

const askTimeout = 10 * time.Second // for the embedded store to say what it still has to send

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

func openStopped(cfg config.Config) (*embedded.Store, error) {
	return embedded.Open(embedded.Config{Dir: partDir(cfg, partStore)})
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
		waiting += n.Ready + n.Later
	}
	if waiting == 0 {
		return issuedBy(head, c.NodeID).Seq, nil
	}
	return 0, fmt.Errorf("%d messages in the embedded store have to be sent, and with a database nobody would: "+
		"start without database.url until `forebay status` shows nothing queued or due later, "+
		"or move %s away, which gives them up", waiting, dir)
}
