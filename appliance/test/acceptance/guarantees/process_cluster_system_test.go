//go:build system

package guarantees

import (
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/testenv/pgtest"
)

// startSharedDatabase starts PostgreSQL, and returns the environment variables that make the
// processes of a cluster use it.
func startSharedDatabase(t *testing.T) (env []string) {
	return acceptance.StoreFixture{PG: pgtest.StartPostgres(t, pgtest.WithFsync())}.ProcessEnv()
}
