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

const staleCopyReason = "is an older copy, or another node's: it had come further by the last start"

// databaseUnconfiguredError is the error if the configuration no longer names the database: nobody would send
// the messages in it.
func (i *inventory) databaseUnconfiguredError() error {
	flag := "--empty"
	if hasData(i.cfg, partStore) { // the store in use before the database
		flag = "--as-is"
	}
	return fmt.Errorf("messages were stored in a database at the last start, and none is configured now. Nothing was changed. "+
		"Set database.url or database.url_file again (of the files in conf.d, those count that end in .yaml). "+
		"To go on without what the database has: `forebay restore --component store %s`", flag)
}

// partError says what is wrong with a part, and what to do: first what loses least. old means that it
// can be used, but is an older copy or another node's.
func partError(c config.Config, part string, stale bool, reason string) error {
	asIsAdvice := ""
	if stale && !(part == partRaft && hasPeers(c)) { // a node of a cluster would have forgotten how it voted
		asIsAdvice = fmt.Sprintf("To go on with what is there: `forebay restore --component %s --as-is`. ", part)
	}
	return fmt.Errorf("%s %s. Nothing was changed. If it was moved, put it back. %s%s",
		partDir(c, part), reason, asIsAdvice, replacementAdvice(c, part))
}

// replacementAdvice says how to replace a part that can't be used.
func replacementAdvice(c config.Config, part string) string {
	if part == partRaft && hasPeers(c) {
		return "To have this node get the accounts from the others: `forebay restore --component raft --empty`, which asks them first"
	}
	flags := "--empty"
	if part == partRaft {
		flags += " --yes-lose-accounts"
	}
	return fmt.Sprintf("To restore it from a backup: `forebay restore FILE --component %s`. "+
		"To begin it anew: `forebay restore --component %[1]s %s`, which loses %s", part, flags, describeDataLoss(part))
}

// describeDataLoss says what is lost if a part begins anew.
func describeDataLoss(part string) string {
	switch part {
	case partRaft:
		return "all accounts and keys: every client gets 401 until it has a new key"
	case partWAL:
		return "every message that the store does not have yet"
	}
	return "all stored messages, and what became of them"
}

// ExplainStartupError adds what to do to an error with which a start has failed: if the accounts are damaged,
// or if the appliance may not read its own data, so that nobody begins anew.
func ExplainStartupError(c config.Config, err error) error {
	if errors.As(err, new(*storage.CorruptError)) {
		return fmt.Errorf("%w. %s", err, replacementAdvice(c, partRaft))
	}
	var pathErr *fs.PathError
	if !errors.Is(err, fs.ErrPermission) || !errors.As(err, &pathErr) ||
		!strings.HasPrefix(pathErr.Path, c.DataDir) && !strings.HasPrefix(pathErr.Path, c.WALDir()) {
		return err
	}
	return fmt.Errorf("%w. The data are there, but this process may not read them. Nothing was changed. "+
		"As root, give them to the user that it runs as: `chown -R %d:%d %s`", err, os.Geteuid(), os.Getegid(), c.DataDir)
}
