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

const staleDataReason = "is an older copy or belongs to another node: it is behind the position " +
	"recorded at the last start"

// missingDatabaseConfigError returns the startup error for a node that has no database configured,
// although it used one at its previous start. If the node started anyway, the messages in that
// database would never be delivered.
func (i *dataDirInventory) missingDatabaseConfigError() error {
	flag := "--empty"
	// If the data directory still has an embedded store from before the node switched to
	// PostgreSQL, suggest continuing with that store.
	if componentHasData(i.cfg, componentStore) {
		flag = "--as-is"
	}
	return fmt.Errorf("messages were stored in a database at the last start, but no database is "+
		"configured now. Nothing was changed. Set database.url or database.url_file again (files "+
		"in conf.d are read only if their names end in .yaml). To continue without the messages "+
		"in the database: `forebay restore --component store %s`", flag)
}

// unusableComponentError returns a startup error for a component whose data cannot be used. The
// error says what is wrong and lists the remedies, least destructive first. The "stale" argument
// means that the data is readable, but is outdated or belongs to another node.
func unusableComponentError(c config.Config, component string, stale bool, reason string) error {
	acceptStaleDataAdvice := ""
	// In a cluster, do not suggest continuing with stale Raft state. That state may have no record
	// of a vote that the node has already cast, so the node might vote twice in one term.
	if stale && !(component == componentRaft && hasPeers(c)) {
		acceptStaleDataAdvice = fmt.Sprintf("To continue with the existing data: `forebay restore "+
			"--component %s --as-is`. ", component)
	}
	return fmt.Errorf("%s %s. Nothing was changed. If it was moved, put it back. %s%s",
		dataComponentDir(c, component), reason, acceptStaleDataAdvice, componentReplacementAdvice(c, component))
}

// componentReplacementAdvice tells the operator how to replace an unusable component.
func componentReplacementAdvice(c config.Config, component string) string {
	if component == componentRaft && hasPeers(c) {
		return "To fetch the accounts from the other nodes: `forebay restore --component raft " +
			"--empty`, which first checks that they have them"
	}
	flags := "--empty"
	if component == componentRaft {
		flags += " --yes-lose-accounts"
	}
	return fmt.Sprintf("To restore it from a backup: `forebay restore FILE --component %s`. To "+
		"reinitialize it: `forebay restore --component %[1]s %s`, which loses %s",
		component, flags, describeDataLoss(component))
}

// describeDataLoss describes the data that is lost if a component is reinitialized.
func describeDataLoss(component string) string {
	switch component {
	case componentRaft:
		return "all accounts and keys: every client gets 401 until it has a new key"
	case componentWAL:
		return "every message that is not in the store yet"
	}
	return "all stored messages and their delivery history"
}

// ExplainStartupError adds recovery advice to a startup error in two cases: the Raft state is
// corrupt, or the process has no permission to read its data. Other errors are returned unchanged.
//
// A permission error needs advice because an operator might mistake it for corruption and
// reinitialize intact data.
func ExplainStartupError(c config.Config, err error) error {
	if errors.As(err, new(*storage.CorruptError)) {
		return fmt.Errorf("%w. %s", err, componentReplacementAdvice(c, componentRaft))
	}
	var pathErr *fs.PathError
	if !errors.Is(err, fs.ErrPermission) || !errors.As(err, &pathErr) ||
		(!strings.HasPrefix(pathErr.Path, c.DataDir) && !strings.HasPrefix(pathErr.Path, c.WALDir())) {
		return err
	}
	return fmt.Errorf("%w. The data exists, but this process has no permission to read it. "+
		"Nothing was changed. As root, make the service user the owner: `chown -R %d:%d %s`",
		err, os.Geteuid(), os.Getegid(), c.DataDir)
}
