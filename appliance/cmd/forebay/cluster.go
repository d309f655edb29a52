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

	"forebay/appliance/cluster"
	"forebay/appliance/recovery"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/wal/badgerfile"
)

func clusterRecoverCommand(a *app) *cobra.Command {
	return command("recover", func(cmd *cobra.Command, _ []string) error {
		c, _, err := a.config()
		if err != nil {
			return err
		}
		var lost []uint16
		recover := func() (err error) { lost, err = recovery.RecoverCluster(cmd.Context(), c); return err }
		err = recovery.PreserveOwner(c.DataDir, recover)
		if errors.Is(err, badgerfile.ErrInUse) {
			return errors.New("recover: the appliance is running: stop it first, with `systemctl stop 'forebay*'`, " +
				"or without systemd with `forebay drain --wait`")
		}
		if err != nil {
			return err
		}
		return a.print(map[string][]uint16{"members": {c.NodeID}, "lost": lost}, func(w io.Writer, answer any) {
			facts(w, answer)
			row(w, "next", "start this node; machines that replace the lost ones join by themselves; "+
				"for each that is not replaced, run `forebay cluster remove NODE`")
		})
	})
}

func clusterCertsCommand(a *app) *cobra.Command {
	dir, ca := ".", ""
	cmd := command("certs [NODE…]", func(cmd *cobra.Command, args []string) error {
		nodes, err := nodesFor(a, cmd, args)
		if err != nil {
			return err
		}
		written, err := peernet.GenerateCertificates(cmp.Or(ca, dir), dir, nodes)
		if err != nil {
			return err
		}
		return a.print(map[string][]string{"written": written}, facts)
	})
	cmd.Flags().StringVar(&dir, "dir", dir, "")
	cmd.Flags().StringVar(&ca, "ca", ca, "")
	return cmd
}

// nodesFor returns the nodes that the arguments name or, if there are none, those of the
// configuration.
func nodesFor(a *app, cmd *cobra.Command, args []string) (nodes []uint16, err error) {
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
	c, _, err := a.config()
	if err != nil {
		return nil, err
	}
	if nodes = slices.Sorted(maps.Keys(c.Cluster.Peers)); len(nodes) == 0 {
		return nil, usagef("%s: for which nodes? Name them, or set cluster.peers", cmd.CommandPath())
	}
	return nodes, nil
}

// memberTable shows the nodes and, for each one that does not answer, what to do.
func memberTable(w io.Writer, answer any) {
	s := as[roster.Status](answer)
	leader := "none"
	if s.Leader != 0 {
		leader = strconv.Itoa(int(s.Leader))
	}
	row(w, "leader", leader)
	row(w, "term", s.Term)
	if s.WaitingFor != "" {
		row(w, "waits", s.WaitingFor)
	}
	if !s.CertExpiresAt.IsZero() {
		row(w, "certificate", "ends "+local(s.CertExpiresAt))
	}
	if !s.CAExpiresAt.IsZero() {
		row(w, "authority", "ends "+local(s.CAExpiresAt))
	}
	row(w)
	row(w, "NODE", "ADDRESS", "ROLE", "REACHABLE", "LAG", "TO BE SENT")
	for _, m := range s.Members {
		reachable, lag := "NO", "-"
		if m.Reachable {
			reachable = "yes"
		}
		if m.Lag != nil {
			lag = strconv.FormatUint(*m.Lag, 10)
		}
		row(w, m.Node, m.Address, m.Role, reachable, lag, cmp.Or(m.DescribeQueues(), "-"))
	}
	for _, m := range s.Members {
		if m.Reachable {
			continue
		}
		fmt.Fprintf(w, "\nNode %d does not answer. %s\n", m.Node, m.DescribePendingMessages())
		for i, step := range m.RecoverySteps(s.Leader != 0) {
			fmt.Fprintf(w, "  %d. %s\n", i+1, step)
		}
	}
}

var operatorTable = columns("name", "role", "created_at", "created_by")

// removedTable also shows who can still log in: a node can do everything, also make operators.
func removedTable(w io.Writer, answer any) {
	memberTable(w, answer)
	fmt.Fprint(w, "\nWhoever had control of the node could read everything, and create tokens and keys that are still valid.\n"+
		"These people and systems have a token; revoke what you do not know with `forebay token revoke NAME`:\n\n")
	operatorTable(w, map[string]any{"data": as[cluster.RemoveMemberResponse](answer).Operators})
	fmt.Fprint(w, "\nLook at the keys, too: `forebay key list` and `forebay key list ACCOUNT`.\n")
}
