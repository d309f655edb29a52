package admin

import (
	"testing"
	"testing/synctest"
	"time"
)

// TestHowOftenRefusalsAreRecorded: those of operators each second, those of strangers each minute.
func TestHowOftenRefusalsAreRecorded(t *testing.T) {
	for actor, want := range map[string]int{"anna": 120, "": 2} {
		synctest.Test(t, func(t *testing.T) {
			var r AuditLog
			recorded := 0
			for range 1200 {
				if r.shouldLogRejection(actor) {
					recorded++
				}
				time.Sleep(100 * time.Millisecond)
			}
			if recorded != want {
				t.Errorf("in two minutes %d refusals of %q are recorded, want %d", recorded, actor, want)
			}
		})
	}
}
