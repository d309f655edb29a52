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
				printRow(w, describeCompleteDrain(report))
			}
		})
		return errors.Join(err, incompleteErr)
	}))
	cmd.Flags().BoolVar(&wait, "wait", false, "")
	return cmd
}

func describeCompleteDrain(report appliance.DrainReport) string {
	if report.EmbeddedStore {
		return "every message is in the embedded store, which is in the data directory: keep that, or a backup"
	}
	return "the database has every message, and this machine nothing that is still needed"
}

func checkDrainComplete(report appliance.DrainReport) error {
	switch {
	case report.InWAL > 0:
		return fmt.Errorf("%d accepted messages are left in the log, because the store did not take them: "+
			"keep the data directory, and start the appliance there again when the store is up", report.InWAL)
	case report.ReplicasOfNode > 0:
		return fmt.Errorf("node %d is silent, and copies of its messages are left here, because the database did not take "+
			"them: keep the data directory, and start the appliance there again when the database is up, or start that node",
			report.ReplicasOfNode)
	case report.UnrecordedOutcomes > 0:
		return fmt.Errorf("%d messages were sent, but the store could not record that: they will be sent again", report.UnrecordedOutcomes)
	case report.Unsent > 0:
		return fmt.Errorf("%d messages in the embedded store still have to be sent, and only an appliance with this data "+
			"directory can do that", report.Unsent)
	}
	return nil
}

// waitForExit returns when the appliance no longer answers and has released its data directory. If
// another process answers in its place, again is true: systemd starts the service again, and keeps
// its sockets open.
func waitForExit(
	ctx context.Context, a *app, c *admin.Client, requestedAt time.Time,
) (restarted bool, err error) {
	warned := false
	for {
		s, err := fetchStatus(ctx, c)
		switch {
		case err == nil && s.UptimeSeconds < time.Since(requestedAt).Seconds():
			return true, nil
		case errors.Is(err, admin.ErrNoResponse): // systemd holds the socket until the next process is ready
			if !warned {
				const text = "forebay: it has stopped, and the next process does not answer yet; `journalctl -u forebay` says why"
				fmt.Fprintln(a.stderr, text)
				warned = true
			}
		case err != nil && !errors.As(err, new(*problem.Problem)) && !isDataDirLocked(a):
			return false, context.Cause(ctx)
		}
		if err := retry.Wait(ctx, 100*time.Millisecond); err != nil {
			return false, err
		}
	}
}

// isDataDirLocked reports whether a process still uses the data directory: the log and the store are
// closed after the admin socket. It returns false if that cannot be known: over TCP, or if the
// caller may not read the directory.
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
