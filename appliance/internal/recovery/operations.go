package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// BackupFailureRoute is the admin operation that takes a BackupFailure.
const BackupFailureRoute = "POST /backup/failures"

// Operations returns the admin operations for backups, verification and adopting a database. release
// is this binary's version, which backups record.
func Operations(dataDir *DataDir, verifier *SequenceVerifier, release string) []admin.Operation {
	return []admin.Operation{{
		Route: "GET /backup", Summary: "create a backup",
		MinRole: admin.RoleAdmin, ReturnsSensitiveData: true,
		Command: "backup FILE",
		Handle: func(req *admin.Request) (any, error) {
			w := req.StreamWriter("application/octet-stream")
			err := dataDir.Backup(req.Context(), w, verifier.store, release)
			if err == nil {
				req.Log("admin: backup written")
			}
			return nil, err
		},
	}, {
		Route: BackupFailureRoute, Summary: "report that a backup has failed",
		MinRole: admin.RoleAdmin,
		Body:    access.Inputs{"error received attended": access.AnyRole},
		Handle: admin.WithJSONBody(func(_ *admin.Request, f BackupFailure) (any, error) {
			if strings.TrimSpace(f.Cause) == "" {
				return nil, problem.New(problem.Invalid, "say why the backup has failed",
					problem.FieldError{Pointer: "#/error", Detail: "is required"})
			}
			dataDir.Backups.recordFailure(f)
			return nil, nil
		}),
	}, {
		Route: verifyRoute, Summary: "verify that no message is missing",
		MinRole: admin.RoleViewer,
		Query:   access.Inputs{"node since": access.AnyRole},
		Command: "verify",
		Handle: func(req *admin.Request) (any, error) {
			return verifier.handleVerify(req, !dataDir.cfg.UsesEmbeddedStore())
		},
		HandleOnNode: admin.NewNodeHandler(verifier.verifyLocally), LongRunning: true,
	}, {
		Route: "POST /verify/write-off", Summary: "write off missing messages",
		MinRole: admin.RoleOperator, NeedsConfirmation: true,
		Command: "verify --write-off",
		Handle: func(req *admin.Request) (any, error) {
			return verifier.AcknowledgeLostMessages(req.Context(), req.Confirm)
		},
	}, {
		Route: "POST /database/adopt", Summary: "adopt a database that the cluster has rejected",
		MinRole: admin.RoleAdmin, NeedsConfirmation: true,
		Command:      "database adopt",
		Handle:       func(req *admin.Request) (any, error) { return dataDir.adoptDatabase(req, verifier.store) },
		HandleOnNode: admin.NewNodeHandler(dataDir.listSequenceNumbers), LongRunning: true,
	}}
}

// parseQuery returns the node to verify and the start of the time range to verify. By default, node
// is this node, and the time range covers all of the node's messages.
func (v *SequenceVerifier) parseQuery(query url.Values) (node uint16, since time.Time, err error) {
	if text := query.Get("since"); text != "" {
		since, err = time.Parse(time.RFC3339, text)
		if err != nil {
			return 0, since, httpapi.InvalidParameter("since", "must be an RFC 3339 time")
		}
	}
	nodeID, err := strconv.ParseUint(cmp.Or(query.Get("node"), "0"), 10, 16)
	if err != nil {
		return 0, since, httpapi.InvalidParameter("node", "must be a node ID")
	}
	return cmp.Or(uint16(nodeID), v.node), since, nil
}

func (v *SequenceVerifier) verifyLocally(
	ctx context.Context, req admin.NodeRequest,
) (VerificationResult, error) {
	node, since, err := v.parseQuery(req.Query)
	if err != nil {
		return VerificationResult{}, err
	}
	if req.Query.Has(replicasParameter) {
		seqs, err := v.listSeqsInWAL(node)
		return VerificationResult{Node: node, Replicas: appendSeqsToRanges(nil, seqs)}, err
	}
	return v.VerifyMessagesOfNode(ctx, node, since)
}

// handleVerify asks the node named in the request to verify its own messages. That node may be
// unreachable or may have been removed. If the store is shared, the absent node's messages may
// still be in the store and in WAL replicas on other nodes. Every reachable node then verifies
// those messages, and handleVerify returns the result with the fewest missing messages.
func (v *SequenceVerifier) handleVerify(req *admin.Request, isStoreShared bool) (any, error) {
	node, since, err := v.parseQuery(req.HTTP.URL.Query())
	if err != nil {
		return nil, err
	}
	if node == v.node {
		return v.VerifyMessagesOfNode(req.Context(), node, since)
	}

	result, err := admin.CallNode[VerificationResult](req.Context(), req.Nodes, node, req.NewNodeRequest(nil))
	unknownNode := errors.Is(err, message.ErrNotFound)
	noSuchNode := problem.New(problem.NotFound, fmt.Sprintf("node %d is not a member of the "+
		"cluster, and no messages from it were found; `forebay cluster status` lists the nodes",
		node))
	if unknownNode && !isStoreShared {
		return nil, noSuchNode
	}
	nodeUnavailable := unknownNode || errors.Is(err, httpapi.ErrNodeUnreachable)
	if !nodeUnavailable || !isStoreShared {
		return result, err
	}

	results, nodeErrs := admin.CallAllNodes[VerificationResult](req)
	if len(results) == 0 {
		return nil, nodeErrs[0]
	}
	mostComplete := verificationWithFewestMissing(results)
	if unknownNode && mostComplete.AcceptedCount == 0 {
		return nil, noSuchNode
	}
	return mostComplete, nil
}

// verificationWithFewestMissing returns the result with the fewest missing messages. If several
// results tie, it returns the one that covers the most messages. Without this tie-break, it could
// choose the result of a node that has no WAL replicas. Such a node knows of no messages, so it
// reports none as missing.
func verificationWithFewestMissing(results []VerificationResult) VerificationResult {
	return slices.MinFunc(results, func(a, b VerificationResult) int {
		return cmp.Or(cmp.Compare(a.MissingCount, b.MissingCount), cmp.Compare(b.AcceptedCount, a.AcceptedCount))
	})
}
