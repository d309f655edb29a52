package cluster

import (
	"fmt"

	"forebay/httpapi/admin"
	"forebay/wal/compat"
)

// FinalizeUpgradeResponse is the response to POST /upgrade/finalize. The two versions are equal if
// there was nothing to finalize.
type FinalizeUpgradeResponse struct {
	FormatVersion         compat.Version `json:"format_version"`
	PreviousFormatVersion compat.Version `json:"previous_format_version"`
	// Warnings describes likely mistakes in this node's configuration.
	Warnings []string `json:"warnings,omitempty"`
}

func (a Admin) finalizeUpgrade(req *admin.Request) (any, error) {
	warnings := a.ConfigWarnings()
	from, to, err := a.RaftNode.FinalizeUpgrade(req.Context(), func(from, to compat.Version) error {
		consequences := fmt.Sprintf("Finalizing raises the cluster's format version from %d to "+
			"%d. This cannot be undone: the previous release will no longer start on any node, "+
			"and cannot restore backups that are taken afterward.", from, to)
		for _, text := range warnings {
			consequences += " Warning: " + text + "."
		}
		return req.Confirm(consequences)
	})
	if err != nil {
		return nil, err
	}
	return FinalizeUpgradeResponse{
		FormatVersion: to, PreviousFormatVersion: from, Warnings: warnings,
	}, nil
}
