package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"forebay/appliance"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/sink/retry"
	"forebay/wal/badgerfile"
)

func drainCommand(a *app) *cobra.Command {
	var wait bool
	cmd := newCommand("drain", a.withClient(func(ctx context.Context, c *admin.Client, _ []string) error {
		if !wait {
			if _, err := admin.Call[any](ctx, c, routeFor("drain"), nil); err != nil {
				return err
			}
			return a.print(map[string]string{"state": "draining"}, func(w io.Writer, _ any) { printRow(w, "draining") })
		}
		requestedAt := time.Now()
		report, err := admin.Call[appliance.DrainReport](ctx, c, routeFor("drain")+"?wait=true", nil)
		if err != nil {
			return err
		}
		state := "stopped"
		restarted, err := waitForExit(ctx, a, c, requestedAt)
		if err != nil {
			return err
		}
		if restarted {
			state = "restarted"
		}
		incompleteErr := checkDrainComplete(report)
		err = a.print(struct {
			State string `json:"state"`
			appliance.DrainReport
		}{state, report}, func(w io.Writer, _ any) {
			printRow(w, state)
			if !restarted && incompleteErr == nil {
				printRow(w, describeFinishedDrain(report))
			}
		})
		return errors.Join(err, incompleteErr)
	}))
	cmd.Flags().BoolVar(&wait, "wait", false, "")
	return cmd
}

func describeFinishedDrain(report appliance.DrainReport) string {
	if report.UsesEmbeddedStore {
		return "all messages are in the embedded store in the data directory: keep that " +
			"directory or a backup of it"
	}
	return "all messages are in the database; no data on this machine is still needed"
}

func checkDrainComplete(report appliance.DrainReport) error {
	switch {
	case report.MessagesInWAL > 0:
		return fmt.Errorf("%d accepted messages remain in the WAL because they could not be "+
			"written to the store: keep the data directory, and start this node again once the "+
			"store is up", report.MessagesInWAL)
	case report.MovingStore:
		return errors.New("the embedded store has not finished moving to the database: keep the " +
			"data directory, and start this node again")
	case report.UnreachableWALOwnerNode > 0:
		return fmt.Errorf("node %d is unreachable, and replicas of its messages remain on this "+
			"node because they could not be written to the database: keep the data directory and "+
			"start this node again once the database is up, or start the unreachable node",
			report.UnreachableWALOwnerNode)
	case report.UnrecordedOutcomes > 0:
		return fmt.Errorf("%d messages were sent, but the store could not record the outcome: "+
			"they will be sent again", report.UnrecordedOutcomes)
	case report.UnsentMessages > 0:
		return fmt.Errorf("%d messages in the embedded store have not been sent yet; only a node "+
			"that uses this data directory can send them", report.UnsentMessages)
	}
	return nil
}

// waitForExit blocks until the node has stopped responding and has released its data directory. It
// also returns, with restarted set to true, if a new process responds instead. That can happen
// because systemd restarts the service and keeps the service's sockets open in the meantime.
func waitForExit(
	ctx context.Context, a *app, c *admin.Client, requestedAt time.Time,
) (restarted bool, err error) {
	hasWarned := false
	for {
		s, err := fetchStatus(ctx, c)
		switch {
		case err == nil && s.UptimeSeconds < time.Since(requestedAt).Seconds():
			return true, nil
		// The status request hung, which means that the old process has exited and the new process
		// is not ready yet. The connection is not refused, because systemd keeps the socket open
		// between the two processes.
		case errors.Is(err, admin.ErrNoResponse):
			if !hasWarned {
				const text = "forebay: the node has stopped, and the restarted process is not " +
					"responding yet; see `journalctl -u forebay`"
				fmt.Fprintln(a.stderr, text)
				hasWarned = true
			}
		case err != nil && !errors.As(err, new(*problem.Problem)) && !isDataDirLocked(a):
			return false, context.Cause(ctx)
		}
		if err := retry.Sleep(ctx, 100*time.Millisecond); err != nil {
			return false, err
		}
	}
}

// isDataDirLocked reports whether a process still holds the lock on the data directory. Only the
// release of this lock proves that the node has stopped. A closed admin socket is no proof, because
// the node closes the socket before it closes the WAL and the store.
//
// The result is false if the lock cannot be checked, for example because --server is used or
// because the user may not read the directory.
func isDataDirLocked(a *app) bool {
	if a.serverURL != "" {
		return false
	}
	c, _, err := a.loadConfig()
	if err != nil {
		return false
	}
	unlock, err := badgerfile.LockDir(c.DataDir)
	if err == nil {
		unlock()
	}
	return errors.Is(err, badgerfile.ErrInUse)
}
