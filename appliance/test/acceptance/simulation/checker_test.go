package simulation

import (
	"fmt"
	"net/http"
	"slices"
	"time"

	"forebay/wal/message"
)

// maxDelayWithoutFaults is the longest allowed time from the submission of a webhook to its
// arrival. It applies to the well-behaved account ("steady") while the cluster is healthy,
// regardless of what the other accounts do.
const maxDelayWithoutFaults = time.Second

// guarantees are the rules for the fixed workload: Forebay's four guarantees, and those for
// recovery, cancellation and erasure. checkViolationsAreDetected has their controls.
var guarantees = []struct {
	name    string
	promise promise
	check   func(*runHistory) violations
}{
	{"202 means durable", promise{readmePage, "202 means durable."}, (*runHistory).checkDurability},
	{
		"a lost disk loses no acknowledged message",
		promise{readmePage, "the message survives the loss of any one node and its disk"},
		(*runHistory).checkReplication,
	},
	{"a limit is never exceeded", promise{readmePage, "A limit is never exceeded."}, (*runHistory).checkLimits},
	{"nothing accepted is lost", promise{readmePage, "Nothing accepted is lost."}, (*runHistory).checkDelivery},
	{"tenants are isolated", promise{readmePage, "One tenant's trouble stays theirs."}, (*runHistory).checkIsolation},
	{
		"critical messages flow again in seconds",
		promise{operationsPage, "After a single failure, critical messages flow again within 10 s"},
		(*runHistory).checkRecovery,
	},
	{
		"a cancellation claims only what is known",
		promise{sendingPage, "A canceled message without the field was not sent."},
		(*runHistory).checkCancellations,
	},
	{
		"erasure is complete", promise{securityPage, "nothing is sent after it has succeeded"},
		(*runHistory).checkErasures,
	},
}

// findViolations returns at most five violations of each guarantee.
func (h *runHistory) findViolations() []string {
	var allViolations []string
	for _, guarantee := range guarantees {
		guaranteeViolations := guarantee.check(h)
		for i, v := range guaranteeViolations[:min(len(guaranteeViolations), 5)] {
			allViolations = append(allViolations,
				fmt.Sprintf("%s, violation %d of %d: %s", guarantee.name, i+1, len(guaranteeViolations), v))
		}
	}
	return allViolations
}

type violations []string

func (v *violations) add(format string, args ...any) { *v = append(*v, fmt.Sprintf(format, args...)) }

// checkDurability checks that the database has every accepted message and no rejected message. It
// also checks that the nodes' own verification (`forebay verify`) reaches the same result.
func (h *runHistory) checkDurability() (v violations) {
	type nodeAndSeq struct {
		node uint16
		seq  uint64
	}
	storedRefs, idsBySequence := map[string]bool{}, map[nodeAndSeq]string{}
	for _, row := range h.rows {
		storedRefs[row.ClientRef] = true
		id, err := message.ParseID(row.ID)
		if err != nil {
			v.add("row %s: %v", row.ID, err)
		}
		rowSequenceNumber := nodeAndSeq{id.Node(), row.Seq}
		// Skip rows without a sequence number. Those are status callbacks, and the copies of an
		// event that the store creates for each webhook endpoint.
		if otherID := idsBySequence[rowSequenceNumber]; otherID != "" && row.Seq > 0 {
			v.add("%s and %s have the same sequence number %d", otherID, row.ID, row.Seq)
		}
		idsBySequence[rowSequenceNumber] = row.ID
	}

	for _, r := range h.requests {
		row, stored := h.rows[r.id]
		switch {
		case h.mustNotBeLost(r) && !stored:
			v.add("%v is not in the database", r)
		case stored && row.ClientRef != r.clientRef:
			v.add("%v has another client_ref in the database: %q", r, row.ClientRef)
		case r.status >= http.StatusBadRequest && storedRefs[r.clientRef]:
			v.add("%v was rejected but stored", r)
		}
	}

	if h.reportedMissingSeqCount > 0 {
		v.add("the nodes' verification reports %d missing messages", h.reportedMissingSeqCount)
	}
	return v
}

// checkLimits checks that the rate limit was enforced for the account "greedy", which sends more
// than its plan allows. Together, the nodes in the majority must accept no more than the plan's
// limit. Each node that is cut off from the majority may accept an additional third of that limit.
func (h *runHistory) checkLimits() (v violations) {
	var acceptedRequests []submissionRecord
	rejectedCount := 0
	for _, r := range h.requests {
		if r.account == overLimitAccount && r.accepted() {
			acceptedRequests = append(acceptedRequests, r)
		} else if r.account == overLimitAccount && r.status == http.StatusTooManyRequests {
			rejectedCount++
		}
	}
	if rejectedCount == 0 || len(acceptedRequests) < overLimitAccountBurst {
		v.add("the limit was not tested: %d accepted, %d rejected", len(acceptedRequests), rejectedCount)
	}

	// The limiter counts a message at an unknown moment between the request and the response. A
	// message therefore counts toward an interval only if both its request and its response lie
	// within that interval.
	slices.SortFunc(acceptedRequests, func(a, b submissionRecord) int { return a.respondedAt.Compare(b.respondedAt) })
	for _, windowStart := range acceptedRequests {
		count, countWithQuorum, nodesWithoutQuorum := 0, 0, map[uint16]bool{}
		for _, r := range acceptedRequests {
			spanDuration := r.respondedAt.Sub(windowStart.sentAt)
			if spanDuration > time.Minute {
				break
			}
			if r.sentAt.Before(windowStart.sentAt) {
				continue
			}

			count++
			if h.noQuorumPeriodsByNode[r.node].anyOverlaps(r.sentAt, r.respondedAt) {
				nodesWithoutQuorum[r.node] = true
			} else {
				countWithQuorum++
			}

			// Add 0.2 % for the clock drift that the rate limiter tolerates. Add one millisecond
			// because the rate limiter measures time in whole milliseconds.
			refilledTokens := 1.002 * overLimitAccountRate * (spanDuration + time.Millisecond).Minutes()
			planAllowance := min(overLimitAccountRate, overLimitAccountBurst+refilledTokens)
			localSharesTotal := planAllowance * float64(len(nodesWithoutQuorum)) / float64(len(allNodes))
			if float64(countWithQuorum) > planAllowance || float64(count) > planAllowance+localSharesTotal {
				v.add("the account exceeded its plan: %d accepted in the %v after %v, %d of them with a quorum",
					count, spanDuration, windowStart, countWithQuorum)
				break
			}
		}
	}
	return v
}

// checkDelivery checks that every accepted message arrives. A webhook may arrive twice, but only as
// the result of an injected fault. A WhatsApp message must fail rather than be sent twice.
func (h *runHistory) checkDelivery() (v violations) {
	for _, r := range h.requests {
		if !h.mustNotBeLost(r) || r.kind == kindFromOverLimitAccount {
			continue
		}
		arrivals, status := h.deliveryTimesByID[r.id], h.rows[r.id].Status
		// A failover to a lagging standby loses recorded outcomes.
		lostInFailover := h.failovers.anyOverlaps(r.sentAt, r.respondedAt.Add(2*time.Second)) ||
			(len(arrivals) > 0 && h.failovers.anyContains(arrivals[0]))
		switch {
		case r.canceled:
			if status != "canceled" || len(arrivals) > 0 {
				v.add("%v was canceled, but is %s and arrived %d times", r, status, len(arrivals))
			}
		case r.kind == kindScheduledWebhook:
			if len(arrivals) > 0 {
				v.add("%v arrived before it was due", r)
			}
		case len(arrivals) == 0:
			hasUnknownOutcome := r.kind == kindWhatsApp && status == "failed"
			if !hasUnknownOutcome {
				v.add("%v never arrived, and is %s", r, status)
			}
		case len(arrivals) > 1 && !lostInFailover:
			if r.kind == kindWhatsApp || h.faultFreePeriods.anyContains(arrivals[0]) {
				v.add("%v arrived %d times: %v", r, len(arrivals), arrivals)
			}
		}
	}
	return v
}

// checkIsolation checks that the well-behaved account, named "steady", is not affected by the other
// accounts. That account must never be rate limited. While the cluster is healthy, the account's
// webhook messages must be accepted and delivered promptly. During a fault on one node, the other
// nodes must still accept the account's messages.
func (h *runHistory) checkIsolation() (v violations) {
	if h.injectedFailureCount == 0 {
		v.add("isolation was not tested: no receiver failed")
	}
	for _, r := range h.requests {
		sentWithoutFaults, arrivals := h.faultFreePeriods.anyContains(r.sentAt), h.deliveryTimesByID[r.id]
		switch {
		case r.account != withinLimitAccount:
		case r.status == http.StatusTooManyRequests:
			v.add("%v was rate limited within its plan", r)
		case !r.accepted() && (sentWithoutFaults || h.requiredUptimeByNode[r.node].anyContains(r.sentAt)):
			v.add("%v was not accepted by a healthy node", r)
		case !sentWithoutFaults || (r.kind != kindWebhook && r.kind != kindEvent):
		case len(arrivals) > 0 && arrivals[0].Sub(r.sentAt) > maxDelayWithoutFaults:
			v.add("%v arrived late, after %v", r, arrivals[0].Sub(r.sentAt))
		}
	}
	return v
}
