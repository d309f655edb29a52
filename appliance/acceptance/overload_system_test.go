//go:build system

package acceptance

import (
	"path/filepath"
	"testing"

	"forebay/appliance/appliancetest"
)

// TestPressureFollowsDiskUsage fills a real file system through each pressure level and then frees
// it. A level persists until the signal has fallen clearly below its threshold (hysteresis).
func TestPressureFollowsDiskUsage(t *testing.T) {
	t.Parallel()
	const mib, minFree = 1 << 20, 256.0 // minFree is buffer.min_free_disk_bytes in MiB
	disk := appliancetest.NewDisk(t, 1536)
	p := appliancetest.StartProcess(t, filepath.Join(disk.Path, "data"))
	c := p.Admin()
	defer c.Close()
	disk.Fill(1 << 30)
	awaitPressure(t, p.Target(), c, normalPressure, "")
	for _, step := range []struct {
		value float64
		want  pressureBehavior
	}{
		{0.77, elevatedPressure}, {0.90, highPressure}, {0.975, criticalPressure}, {1.05, storageFull},
		{0.92, criticalPressure}, // below the threshold, but within the hysteresis
		{0.83, highPressure}, {0.68, elevatedPressure}, {0.5, normalPressure},
	} {
		// Refill repeatedly, because the node allocates and frees space in the meantime.
		awaitPressure(t, p.Target(), c, step.want, "disk", func() { disk.Fill(int64(minFree / step.value * mib)) })
	}
}

// TestPressureFollowsConnectionsOnEventLoop is TestPressureFollowsConnections on real sockets. A
// simulation has no epoll, so net/http serves all of its connections.
func TestPressureFollowsConnectionsOnEventLoop(t *testing.T) {
	t.Parallel()
	testPressureFollowsConnections(t)
}
