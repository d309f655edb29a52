//go:build system

package operations

import (
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/sink/anomaly"
)

// TestSavedConfigFileTakesEffect checks that saving a configuration file applies it, without a
// reload command. The node must learn of the change from a file system event.
func TestSavedConfigFileTakesEffect(t *testing.T) {
	t.Parallel()
	f := appliancetest.NewConfigFile(t, "")
	n := appliancetest.StartFromFile(t, f, nil)
	for _, size := range []string{"501", "502", "503"} {
		f.Write("buffer: {batch_size: " + size + "}\n")
		appliancetest.Eventually(t, time.Minute, "the saved file takes effect", func() bool {
			return strings.Contains(n.RunningConfig().YAML, "batch_size: "+size)
		})
	}
	if missedChanges := n.AnomalyWatcher.Anomalies(anomaly.MissedConfigChangeCheck); len(missedChanges) != 0 {
		t.Errorf("changes were found without a file system event: %q", missedChanges)
	}
}
