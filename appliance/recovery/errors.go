package recovery

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"

	"forebay/appliance/config"
	"forebay/raftstate/storage"
)

const olderCopy = "is an older copy, or another node's: it had come further by the last start"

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

// Explain adds what to do to an error with which a start has failed: if the accounts are damaged,
// or if the appliance may not read its own data, so that nobody begins anew.
func Explain(c config.Config, err error) error {
	if errors.As(err, new(*storage.CorruptError)) {
		return fmt.Errorf("%w. %s", err, replace(c, partState))
	}
	var denied *fs.PathError
	if !errors.Is(err, fs.ErrPermission) || !errors.As(err, &denied) ||
		!strings.HasPrefix(denied.Path, c.DataDir) && !strings.HasPrefix(denied.Path, c.WALDir()) {
		return err
	}
	return fmt.Errorf("%w. The data are there, but this process may not read them. Nothing was changed. "+
		"As root, give them to the user that it runs as: `chown -R %d:%d %s`", err, os.Geteuid(), os.Getegid(), c.DataDir)
}
