//go:build system

package acceptance

import (
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/sink/anomaly"
)

// TestSavedFileTakesEffect without a command, and the file system has told the appliance of it.
func TestSavedFileTakesEffect(t *testing.T) {
	t.Parallel()
	f := appliancetest.NewConfigFile(t, "")
	n := appliancetest.StartFromFile(t, f, nil)
	for _, size := range []string{"501", "502", "503"} {
		f.Write("buffer: {batch_size: " + size + "}\n")
		appliancetest.Eventually(t, time.Minute, "the saved file takes effect", func() bool {
			return strings.Contains(n.RunningConfig().YAML, "batch_size: "+size)
		})
	}
	if missed := n.Anomalies.Anomalies(anomaly.CheckFiles); len(missed) != 0 {
		t.Errorf("changes had no event: %q", missed)
	}
}
