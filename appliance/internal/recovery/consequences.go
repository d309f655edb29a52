package recovery

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"forebay/appliance/config"
	"forebay/sink/store/embedded"
	"forebay/wal"
	"forebay/wal/compat"
)

// ConfirmFunc asks an operator to accept the consequences of a command that works on a stopped
// node. If the function returns an error, the command changes nothing. A nil ConfirmFunc accepts
// all consequences.
type ConfirmFunc func(ctx context.Context, consequences string) error

// ask calls confirm, unless consequences is empty.
func (confirm ConfirmFunc) ask(ctx context.Context, consequences string) error {
	if confirm == nil || consequences == "" {
		return nil
	}
	return confirm(ctx, consequences)
}

// DescribeWALSalvage says how many messages are lost if the WAL in dir is salvaged. The result is
// empty if the WAL is intact, or if the WAL cannot be inspected, in which case salvaging fails too.
func DescribeWALSalvage(dir string) string {
	s, err := wal.PreviewSalvage(dir)
	if err != nil || len(s.Findings) == 0 {
		return ""
	}
	return fmt.Sprintf("%d messages in the WAL are unreadable, and are lost unless the store "+
		"already has them. %d readable messages that are not in the store yet are kept.",
		s.LostMessageCount, s.PendingCount)
}

// describeRestore says which messages are discarded if the given components are restored. Messages
// that may be repeated are not mentioned, because delivery is paused until an operator has seen
// their number. backupLastSeq is the backup's last sequence number, or 0 without a backup.
func describeRestore(
	cfg config.Config, components []string, opts RestoreOptions, backupLastSeq uint64,
) string {
	var sentences []string
	affects := func(component string) bool {
		return slices.Contains(components, component) && componentHasData(cfg, component)
	}
	if affects(componentWAL) && opts.AcceptExistingData {
		sentences = append(sentences, DescribeWALSalvage(cfg.WALDir()))
	} else if affects(componentWAL) {
		sentences = append(sentences, describeWALReplacement(cfg.WALDir()))
	}
	if affects(componentStore) {
		sentences = append(sentences, describeStoreRestore(cfg, opts, backupLastSeq))
	}
	return strings.TrimSpace(strings.Join(sentences, " "))
}

// describeIncompatibleRestore says what is lost if a backup replaces data that this release cannot
// read.
func describeIncompatibleRestore(cfg config.Config, version compat.Version) string {
	messages := "Messages that were accepted after the backup and are not in the database yet " +
		"are lost. To keep them"
	if cfg.UsesEmbeddedStore() {
		messages = "All messages that were accepted after the backup are lost. To deliver them"
	}
	text := fmt.Sprintf("The current data has format version %d, which this release cannot read, "+
		"so its messages cannot be counted. %s, first run the release that wrote the data, "+
		"without client traffic, until `forebay status` shows that none are waiting. Changes to "+
		"accounts, keys and endpoints since the backup, including revocations, are not carried "+
		"over.", version, messages)
	if hasPeers(cfg) {
		text += fmt.Sprintf(" This node cannot join a cluster that runs at format version %d: "+
			"stop all nodes, and restore a backup on each before you start any.", version)
	}
	return text
}

func describeWALReplacement(dir string) string {
	s, err := wal.PreviewSalvage(dir)
	switch {
	case err != nil:
		return fmt.Sprintf("The current WAL is replaced, and its messages cannot be counted "+
			"(%v). Any that are not in the store yet are lost.", err)
	case s.PendingCount+s.LostMessageCount > 0:
		return fmt.Sprintf("The current WAL is replaced. It holds %d messages that may not be "+
			"in the store yet, which are lost unless a backup or a replica has them.",
			s.PendingCount+s.LostMessageCount)
	}
	return ""
}

func describeStoreRestore(cfg config.Config, opts RestoreOptions, backupLastSeq uint64) string {
	checkpoint, err := embedded.ReadCheckpoint(dataComponentDir(cfg, componentStore))
	switch {
	case opts.AcceptExistingData:
		return "The embedded store keeps only what it can still read. The lost messages cannot " +
			"be counted before the node has started; `forebay verify` then lists them."
	case err != nil:
		return "The embedded store is replaced. It is unreadable, so its messages cannot be " +
			"counted."
	case checkpoint.Seq <= backupLastSeq:
		return ""
	}
	return fmt.Sprintf("The embedded store is replaced. Up to %d messages are lost, whether or "+
		"not they have been sent.", checkpoint.Seq-backupLastSeq)
}

// describeClusterRecovery says what is lost if the cluster continues without lostNodes.
func describeClusterRecovery(cfg config.Config, lostNodes []uint16) string {
	if len(lostNodes) == 0 {
		return ""
	}
	messages := "those that are neither in the database nor in a replica on this node"
	if cfg.UsesEmbeddedStore() {
		messages = "all that those nodes had not sent"
	}
	return fmt.Sprintf("The cluster continues without the nodes %v. Changes to accounts, keys "+
		"and endpoints that only those nodes had recorded are lost. Messages stay lost unless "+
		"the disks of those nodes return: %s. Only those disks can tell how many there are.",
		lostNodes, messages)
}
