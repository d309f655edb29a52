package stops

import (
	"context"
	"slices"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/stop"
	"forebay/wal/compat"
	"forebay/wal/message"
)

const (
	routeLastID = "NODE /messages/last-id"
	// lastIDTimeout is how long a cancellation waits for the other nodes' last IDs.
	lastIDTimeout = 500 * time.Millisecond
)

// Operations returns the operations that other nodes call.
func (s *Service) Operations() []admin.Operation {
	return []admin.Operation{{
		Route: routeLastID, Summary: "report the ID of the last accepted message",
		HandleOnNode: admin.NewNodeHandler(func(context.Context, admin.NodeRequest) (message.ID, error) {
			return s.cfg.WAL.LastAcceptedID(), nil
		}),
	}, {
		Route: routeCountReports, Summary: "count the reports that wait for the store",
		HandleOnNode: admin.NewNodeHandler(func(context.Context, admin.NodeRequest) (message.ReportCounts, error) {
			return s.cfg.WAL.CountReports(), nil
		}),
	}}
}

// NewCutoff returns a stop that cancels what an account has submitted so far with the client_ref, or
// with any if that is empty. It does not record the stop.
func (s *Service) NewCutoff(ctx context.Context, account, clientRef string, mode message.Mode) stop.Stop {
	entry := stop.Stop{At: time.Now(), Account: account}
	lastIDs := []message.ID{s.cfg.WAL.LastAcceptedID()}

	if s.cfg.Format.Current() >= compat.V5 {
		ctx, cancel := context.WithTimeout(ctx, lastIDTimeout)
		defer cancel()
		admin.CallOtherNodes(ctx, s.cfg.Nodes, admin.NodeRequest{Route: routeLastID}, func(id message.ID, err error) {
			if err == nil {
				lastIDs = append(lastIDs, id)
			}
		})
	}
	slices.SortFunc(lastIDs, message.ID.Compare)

	// A node whose WAL is new has no last ID. It may have accepted messages with a disk that it has
	// lost, so they are judged by the clock too.
	entry.Cutoff = &stop.Cutoff{ClientRef: clientRef, Mode: mode,
		LastIDs: slices.DeleteFunc(lastIDs, message.ID.IsZero)}
	return entry
}
