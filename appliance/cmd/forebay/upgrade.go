package main

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"forebay/appliance/internal/cluster"
	"forebay/raftstate/roster"
)

// upgradeCommand returns the command group `forebay upgrade`. Its subcommand finalize is generated
// from the table of admin operations.
func upgradeCommand(a *app) *cobra.Command {
	return newCommandGroup("upgrade", upgradeCheckCommand(a))
}

func printFinalizedUpgrade(w io.Writer, result any) {
	r := convertViaJSON[cluster.FinalizeUpgradeResponse](result)
	if r.FormatVersion == r.PreviousFormatVersion {
		fmt.Fprintf(w, "Nothing to finalize: the cluster already has format version %d.\n",
			r.FormatVersion)
		printWarnings(w, r.Warnings) // otherwise, the request for confirmation has shown them
		return
	}
	fmt.Fprintf(w, "The upgrade is finalized: the cluster now has format version %d.\n",
		r.FormatVersion)
}

// formatUpgrade describes the upgrade that is in progress, or returns "" if there is none.
func formatUpgrade(s roster.Status) string {
	target := s.UpgradeTarget()
	if target == 0 {
		return ""
	}
	if s.FinalizableVersion != 0 {
		return fmt.Sprintf("all nodes support format version %d; run `forebay upgrade finalize` "+
			"when you no longer need to roll back", target)
	}
	var awaited []string
	for _, m := range s.Members {
		if m.BlocksUpgradeTo(target) {
			awaited = append(awaited, fmt.Sprint("node ", m.Node))
		}
	}
	if len(awaited) == 0 {
		return "can be finalized once the cluster has a leader"
	}
	return "can be finalized once the new release is running on " + strings.Join(awaited, ", ")
}
