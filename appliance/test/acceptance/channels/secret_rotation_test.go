package channels

import (
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

func TestRotationRepeatedOnLaggingNodeChangesNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		keyFile := acceptance.NewKeyFile(t)
		c := appliancetest.StartCluster(t, 3,
			func(c *config.Config) { c.Encryption.KeyFiles = []string{keyFile} })
		leader, follower := c.Nodes[c.WaitForLeader()], c.Followers()[0]
		sim.NetworkOf(t).Isolate(appliancetest.HostName(follower))
		time.AfterFunc(100*time.Millisecond, sim.NetworkOf(t).Heal)
		var rotation sync.WaitGroup
		defer rotation.Wait()
		rotation.Go(func() {
			if _, err := leader.Admin.RotateWebhookSecret(t.Context(), "acme"); err != nil {
				t.Errorf("the first rotation failed: %v", err)
			}
		})
		time.Sleep(50 * time.Millisecond)
		_, err := c.Nodes[follower].Admin.RotateWebhookSecret(t.Context(), "acme")
		if err == nil || !strings.Contains(err.Error(), "already rotated") {
			t.Errorf("the second rotation returned %v, want a request for confirmation", err)
		}
	})
}
