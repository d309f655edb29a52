package recovery

import (
	"testing"
)

// TestVerificationResultOfNodeWithReplicasIsPreferred covers the verification of a lost node's
// messages. Every remaining node produces a result, and one result must be chosen. The best result
// comes from the node that holds the lost node's WAL replicas. That result must be chosen whether
// it arrives first or last.
func TestVerificationResultOfNodeWithReplicasIsPreferred(t *testing.T) {
	followerResult := VerificationResult{AcceptedCount: 50, PendingCount: 50}
	for name, otherVerification := range map[string]VerificationResult{
		"no replicas":       {},
		"a former follower": {AcceptedCount: 10, PendingCount: 10},
		"only the store":    {AcceptedCount: 50, StoredCount: 40, MissingCount: 10},
	} {
		for _, results := range [][]VerificationResult{
			{otherVerification, followerResult}, {followerResult, otherVerification},
		} {
			if got := verificationWithFewestMissing(results); got.PendingCount != followerResult.PendingCount {
				t.Errorf("%s: got %+v, want the follower's result", name, got)
			}
		}
	}
}
