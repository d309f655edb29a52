package benchmark

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

const repositoryRoot = "../../.."

// endurancePatches shorten the periods that no setting can shorten enough, so that everything
// expires many times during BenchmarkEndurance. Each replaces all occurrences of oldText.
var endurancePatches = []struct{ file, oldText, newText string }{
	// The minimum of database.retention.
	{"sink/settings.go", `range:"1h"`, `range:"1m"`},
	{"wal/writer.go",
		"defaultIdempotencyKeyGracePeriod = time.Hour",
		"defaultIdempotencyKeyGracePeriod = time.Minute"},
	// A partition covers two minutes, so its name needs the time of day.
	{"sink/store/postgres/partition.go",
		"millisPerDay = 24 * 60 * 60 * 1000",
		"millisPerDay = 2 * 60 * 1000"},
	{"sink/store/postgres/partition.go", `"messages_2006_01_02"`, `"messages_2006_01_02_1504"`},
	// These must stay no longer than a partition, and shorter than the retention period.
	{"sink/store/postgres/sweeper.go", "sweepInterval = 24 * time.Hour", "sweepInterval = 2 * time.Minute"},
	{"sink/store/postgres/sweeper.go", "maxStoreDelay = 30 * time.Minute", "maxStoreDelay = time.Minute"},
	{"raftstate/config.go", "SnapshotThreshold, 4096", "SnapshotThreshold, 512"},
	{"raftstate/endpoint/history.go",
		"tombstoneRetention = 70 * 24 * time.Hour",
		"tombstoneRetention = 5 * time.Minute"},
	{"raftstate/breaker/registry.go",
		"idleBreakerResetTimeout = 2 * time.Hour",
		"idleBreakerResetTimeout = 5 * time.Minute"},
	{"sink/dispatch/pace/history.go",
		"rejectionHistoryTTL = 2 * time.Hour",
		"rejectionHistoryTTL = 5 * time.Minute"},
}

// applyEndurancePatches returns the patched text of each file. It changes nothing on disk.
func applyEndurancePatches(tb testing.TB) (textByFile map[string]string) {
	textByFile = map[string]string{}
	for _, p := range endurancePatches {
		text, isPatched := textByFile[p.file]
		if !isPatched {
			original, err := os.ReadFile(filepath.Join(repositoryRoot, p.file))
			if err != nil {
				tb.Fatal(err)
			}
			text = string(original)
		}
		if !strings.Contains(text, p.oldText) {
			tb.Fatalf("%s no longer contains this text:\n\t%s\nBenchmarkEndurance replaces it "+
				"with:\n\t%s\nUpdate endurancePatches in endurance_patches_test.go.",
				p.file, p.oldText, p.newText)
		}
		textByFile[p.file] = strings.ReplaceAll(text, p.oldText, p.newText)
	}
	return textByFile
}

// The benchmark is rarely run, so a stale patch would otherwise go unnoticed for a long time.
func TestEndurancePatchesMatchCurrentSource(t *testing.T) {
	t.Parallel()
	applyEndurancePatches(t)
}
