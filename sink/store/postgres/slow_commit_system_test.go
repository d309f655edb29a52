//go:build system

package postgres

import (
	"testing"

	"forebay/appliance/test/testenv/pgtest"
)

func TestStandbyReplacesPrimaryWhoseDiskHangs(t *testing.T) {
	t.Parallel()
	testFailoverFromStuckPrimary(t, (*pgtest.Postgres).StallDisk)
}
