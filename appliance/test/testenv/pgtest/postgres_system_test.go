//go:build system

package pgtest

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
)

func TestPostgresPauseSuspendsAllProcesses(t *testing.T) {
	pg := StartPostgres(t)
	ctx := context.Background()
	conn, err := pgx.Connect(ctx, pg.URL())
	if err != nil {
		t.Fatalf("connect: %v", err)
	}
	defer conn.Close(ctx)
	for round := range 20 { // suspend the server while backends are starting and exiting
		stop := make(chan struct{})
		var clients sync.WaitGroup
		for range 4 {
			clients.Go(func() {
				for {
					select {
					case <-stop:
						return
					default:
						if c, err := pgx.Connect(ctx, pg.URL()); err == nil {
							c.Close(ctx)
						}
					}
				}
			})
		}
		for _, pid := range pg.suspendProcesses() {
			stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
			if err == nil && !strings.Contains(string(stat), ") T ") && !strings.Contains(string(stat), ") Z ") {
				t.Errorf("round %d: process %d is still running: %s", round, pid, stat)
			}
		}
		childPIDsText, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", pg.PostmasterPID()))
		if err != nil {
			t.Fatalf("list the processes: %v", err)
		}
		for _, pid := range strings.Fields(string(childPIDsText)) {
			if stat, err := os.ReadFile("/proc/" + pid + "/stat"); err == nil &&
				!strings.Contains(string(stat), ") T ") && !strings.Contains(string(stat), ") Z ") {
				t.Errorf("round %d: process %s was not suspended: %s", round, pid, stat)
			}
		}
		close(stop)
		pg.Resume()
		clients.Wait()
	}
	pg.Pause()
	pingErr := make(chan error, 1)
	go func() { pingErr <- conn.Ping(ctx) }()
	time.Sleep(50 * time.Millisecond)
	if len(pingErr) > 0 {
		t.Error("a paused server responded to a ping")
	}
	pg.Resume()
	if err := <-pingErr; err != nil {
		t.Errorf("ping after the pause: %v", err)
	}
}
