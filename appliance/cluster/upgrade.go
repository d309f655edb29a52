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
}

func (a Admin) finalizeUpgrade(req *admin.Request) (any, error) {
	from, to, err := a.RaftNode.FinalizeUpgrade(req.Context(), func(from, to compat.Version) error {
		return req.Confirm(fmt.Sprintf("Finalizing raises the cluster's format version from %d to "+
			"%d. This cannot be undone: the previous release will no longer start on any node, "+
			"and cannot restore backups that are taken afterward.", from, to))
	})
	if err != nil {
		return nil, err
	}
	return FinalizeUpgradeResponse{FormatVersion: to, PreviousFormatVersion: from}, nil
}
