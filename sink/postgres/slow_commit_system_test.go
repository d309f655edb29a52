//go:build system

package postgres

import (
	"testing"

	"forebay/sink/sinktest"
)

func TestStandbyReplacesPrimaryWhoseDiskHangs(t *testing.T) {
	t.Parallel()
	testFailoverFromStuckPrimary(t, (*sinktest.Postgres).StallDisk)
}
