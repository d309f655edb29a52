package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/recovery"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/wal/badgerfile"
)

func clusterRecoverCommand(a *app) *cobra.Command {
	return a.addYesFlag(newCommand("recover", func(cmd *cobra.Command, _ []string) error {
		c, _, err := a.loadConfig()
		if err != nil {
			return err
		}
		var lostNodes []uint16
		recoverCluster := func() (err error) {
			lostNodes, err = recovery.RecoverCluster(cmd.Context(), c, a.confirm)
			return err
		}
		err = recovery.WritePreservingOwner(c.DataDir, recoverCluster)
		if errors.Is(err, badgerfile.ErrInUse) {
			return errors.New("recover: the node is running; stop it first with " +
				"`systemctl stop 'forebay*'` or, without systemd, with `forebay drain --wait`")
		}
		if err != nil {
			return err
		}
		return a.print(map[string][]uint16{"members": {c.NodeID}, "lost": lostNodes}, func(w io.Writer, result any) {
			printFields(w, result)
			printRow(w, "next step", "start this node; replacements for the lost nodes join "+
				"automatically; for each lost node that you do not replace, run "+
				"`forebay cluster remove NODE`")
		})
	}))
}

func clusterCertsCommand(a *app) *cobra.Command {
	dir, ca := ".", ""
	cmd := newCommand("certs [NODE…]", func(cmd *cobra.Command, args []string) error {
		nodes, err := nodesFromArgsOrConfig(a, cmd, args)
		if err != nil {
			return err
		}
		writtenFiles, err := peernet.GenerateCertificates(cmp.Or(ca, dir), dir, nodes)
		if err != nil {
			return err
		}
		return a.print(map[string][]string{"written": writtenFiles}, printFields)
	})
	cmd.Flags().StringVar(&dir, "dir", dir, "")
	cmd.Flags().StringVar(&ca, "ca", ca, "")
	return cmd
}

// nodesFromArgsOrConfig returns the node numbers given as arguments or, if there are none, the
// nodes in cluster.peers.
func nodesFromArgsOrConfig(a *app, cmd *cobra.Command, args []string) (nodes []uint16, err error) {
	for _, arg := range args {
		node, err := parseNode(arg)
		if err != nil {
			return nil, err
		}
		nodes = append(nodes, node)
	}
	if len(nodes) > 0 {
		return nodes, nil
	}
	c, _, err := a.loadConfig()
	if err != nil {
		return nil, err
	}
	if nodes = slices.Sorted(maps.Keys(c.Cluster.Peers)); len(nodes) == 0 {
		return nil, usagef("%s: no nodes specified; pass node numbers as arguments, or set "+
			"cluster.peers", cmd.CommandPath())
	}
	return nodes, nil
}

// printMembers prints the cluster's members, followed by recovery steps for each unreachable
// member.
func printMembers(w io.Writer, result any) {
	s := convertViaJSON[roster.Status](result)
	printMemberTable(w, s)
	for _, m := range s.Members {
		if m.Reachable || m.Incompatibility != "" || s.Incompatibility != "" {
			continue
		}
		fmt.Fprintf(w, "\nNode %d is unreachable. %s\n", m.Node, m.DescribePendingMessages())
		for i, step := range m.RecoverySteps(s.Leader != 0) {
			fmt.Fprintf(w, "  %d. %s\n", i+1, step)
		}
	}
}

// printAddedMember prints no recovery steps, because a node that was just added is normally not
// reachable yet.
func printAddedMember(w io.Writer, result any) {
	printMemberTable(w, convertViaJSON[roster.Status](result))
	fmt.Fprint(w, "\nThe node was added. Once it is running, it becomes reachable and catches "+
		"up. To check, run `forebay cluster status`.\n")
}

func printMemberTable(w io.Writer, s roster.Status) {
	leader := "none"
	if s.Leader != 0 {
		leader = strconv.Itoa(int(s.Leader))
	}
	printRow(w, "leader", leader)
	printRow(w, "term", s.Term)
	if s.FormatVersion != 0 {
		printRow(w, "format version", s.FormatVersion)
	}
	if upgrade := formatUpgrade(s); upgrade != "" {
		printRow(w, "upgrade", upgrade)
	}

	if s.Incompatibility != "" {
		// The other members reject this node's pings, so their status is unknown.
		printRow(w, "this node", s.Incompatibility)
		return
	}
	if s.WaitingFor != "" {
		printRow(w, "waiting for", s.WaitingFor)
	}

	if !s.CertExpiresAt.IsZero() {
		printRow(w, "certificate", "expires "+formatLocalTime(s.CertExpiresAt))
	}
	if !s.CAExpiresAt.IsZero() {
		printRow(w, "CA", "expires "+formatLocalTime(s.CAExpiresAt))
	}

	printRow(w)
	printRow(w, "NODE", "ADDRESS", "ROLE", "REACHABLE", "LAG", "QUEUED", "RELEASE", "FORMATS")
	for _, m := range s.Members {
		reachableText, lag := "NO", "-"
		if m.Reachable {
			reachableText = "yes"
		}
		if m.RaftLogLag != nil {
			lag = strconv.FormatUint(*m.RaftLogLag, 10)
		}
		formats := "-"
		if m.FormatVersions.Newest != 0 {
			formats = m.FormatVersions.String()
		}

		printRow(w, m.Node, m.Address, m.Role, reachableText, lag, cmp.Or(m.DescribeQueues(), "-"),
			cmp.Or(m.Release, "-"), formats)
	}

	for _, m := range s.Members {
		if m.Incompatibility != "" {
			fmt.Fprintf(w, "\nNode %d is rejected: %s.\n", m.Node, sanitizeText(m.Incompatibility))
		}
	}
}

var printOperators = tablePrinter("name", "role", "created_at", "created_by")

// printRemovedMember prints the remaining members and all operator tokens. Every node has full
// access to the cluster, so whoever controlled the removed node could have created tokens. The list
// lets the operator spot and revoke such tokens.
func printRemovedMember(w io.Writer, result any) {
	printMembers(w, result)
	fmt.Fprint(w, "\nAnyone who controlled the removed node could read all data and create "+
		"tokens and API keys that are still valid.\nThe following operator tokens exist. Revoke "+
		"any that you do not recognize with `forebay token revoke NAME`:\n\n")
	printOperators(w, map[string]any{"data": convertViaJSON[cluster.RemoveMemberResponse](result).Operators})
	fmt.Fprint(w, "\nAlso review the API keys with `forebay key list` and `forebay key list "+
		"ACCOUNT`.\n")
}
