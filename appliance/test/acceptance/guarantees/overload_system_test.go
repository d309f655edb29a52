//go:build system

package guarantees

import (
	"path/filepath"
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
)

// TestPressureLevelRisesWithDiskUsage gradually fills a real file system so that the node reaches
// each pressure level, and then frees the space again. A level persists until disk usage has fallen
// clearly below that level's threshold (hysteresis).
func TestPressureLevelRisesWithDiskUsage(t *testing.T) {
	t.Parallel()
	const mib, minFree = 1 << 20, 256.0 // minFree is the setting buffer.min_free_disk_bytes, in MiB
	disk := appliancetest.NewDiskImage(t, 1536)
	p := appliancetest.StartProcess(t, filepath.Join(disk.Path, "data"))
	c := p.Admin()
	defer c.Close()
	disk.Fill(1 << 30)
	acceptance.AwaitPressure(t, p.Target(), c, acceptance.NormalPressureBehavior, "")
	for _, step := range []struct {
		value float64
		want  acceptance.BehaviorAtPressureLevel
	}{
		{0.77, acceptance.ElevatedPressureBehavior}, {0.90, acceptance.HighPressureBehavior},
		{0.975, acceptance.CriticalPressureBehavior}, {1.05, acceptance.StorageFullBehavior},
		// At 0.92, disk usage is back below the critical threshold, but hysteresis keeps the
		// pressure level critical.
		{0.92, acceptance.CriticalPressureBehavior},
		{0.83, acceptance.HighPressureBehavior}, {0.68, acceptance.ElevatedPressureBehavior},
		{0.5, acceptance.NormalPressureBehavior},
	} {
		// Keep readjusting the free disk space while waiting, because the node itself also
		// allocates and frees space.
		acceptance.AwaitPressure(t, p.Target(), c, step.want, "disk", func() {
			disk.Fill(int64(minFree / step.value * mib))
		})
	}
}

// TestPressureLevelTracksBusyConnectionsOnEventLoop repeats TestPressureLevelTracksBusyConnections
// on real sockets, in order to cover the event loop. The simulated test cannot cover the event
// loop, because the simulated network has no epoll and net/http serves all of its connections.
func TestPressureLevelTracksBusyConnectionsOnEventLoop(t *testing.T) {
	t.Parallel()
	testPressureLevelTracksBusyConnections(t)
}
