package monitor

import (
	"testing"
	"time"

	"go.uber.org/goleak"

	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/raftstate/roster"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var testThresholds = config.Alerts{P99LatencyThreshold: 500 * time.Millisecond, ErrorRateThreshold: 0.01,
	BacklogAgeThreshold: time.Minute,
	TransactionAge:      5 * time.Minute}

// healthyStatus returns the status of a node that has no problems.
func healthyStatus() Status {
	return Status{Node: 1, Version: "test", Health: admin.StatusReady,
		Intake: IntakeStatus{AcceptedRate: 100, AcceptedTotal: 1000, RejectedByCode: map[string]uint64{},
			Latency: Quantiles{P50: .001, P90: .002, P99: .003}},
		WAL: WALStatus{Backlog: map[string]uint64{"normal": 5}, OldestAgeSeconds: .1, DiskBytes: 1 << 20,
			DiskLimitBytes: 10 << 30,
			FreeBytes:      100 << 30, MinFreeBytes: 1 << 30},
		Store:  StoreStatus{Kind: "postgres", Up: true},
		Raft:   roster.Status{Role: "leader", Term: 2, Leader: 1, Members: []roster.Member{{Node: 1, Role: "leader"}}},
		Memory: &MemoryStatus{UsedBytes: 100 << 20, LimitBytes: 1 << 30},
	}
}
