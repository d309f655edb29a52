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
	cmd := command("drain", a.withClient(func(ctx context.Context, c *admin.Client, _ []string) error {
		if !wait {
			if _, err := admin.Call[any](ctx, c, requestOf("drain"), nil); err != nil {
				return err
			}
			return a.print(map[string]string{"state": "draining"}, func(w io.Writer, _ any) { row(w, "draining") })
		}
		asked := time.Now()
		left, err := admin.Call[appliance.Left](ctx, c, requestOf("drain")+"?wait=true", nil)
		if err != nil {
			return err
		}
		state := "stopped"
		again, err := untilGone(ctx, a, c, asked)
		if err != nil {
			return err
		}
		if again {
			state = "restarted"
		}
		needed := whatIsLeft(left)
		err = a.print(struct {
			State string `json:"state"`
			appliance.Left
		}{state, left}, func(w io.Writer, _ any) {
			row(w, state)
			if !again && needed == nil {
				row(w, whereAllIs(left))
			}
		})
		return errors.Join(err, needed)
	}))
	cmd.Flags().BoolVar(&wait, "wait", false, "")
	return cmd
}

func whereAllIs(left appliance.Left) string {
	if left.Embedded {
		return "every message is in the embedded store, which is in the data directory: keep that, or a backup"
	}
	return "the database has every message, and this machine nothing that is still needed"
}

func whatIsLeft(left appliance.Left) error {
	switch {
	case left.Log > 0:
		return fmt.Errorf("%d accepted messages are left in the log, because the store did not take them: "+
			"keep the data directory, and start the appliance there again when the store is up", left.Log)
	case left.CopiesOf > 0:
		return fmt.Errorf("node %d is silent, and copies of its messages are left here, because the database did not take "+
			"them: keep the data directory, and start the appliance there again when the database is up, or start that node",
			left.CopiesOf)
	case left.Outcomes > 0:
		return fmt.Errorf("%d messages were sent, but the store could not record that: they will be sent again", left.Outcomes)
	case left.Unsent > 0:
		return fmt.Errorf("%d messages in the embedded store still have to be sent, and only an appliance with this data "+
			"directory can do that", left.Unsent)
	}
	return nil
}

// untilGone returns when the appliance no longer answers and has released its data directory. If
// another process answers in its place, again is true: systemd starts the service again, and keeps
// its sockets open.
func untilGone(
	ctx context.Context, a *app, c *admin.Client, asked time.Time,
) (again bool, err error) {
	told := false
	for {
		s, err := statusOf(ctx, c)
		switch {
		case err == nil && s.UptimeSeconds < time.Since(asked).Seconds():
			return true, nil
		case errors.Is(err, admin.ErrNoResponse): // systemd holds the socket until the next process is ready
			if !told {
				const text = "forebay: it has stopped, and the next process does not answer yet; `journalctl -u forebay` says why"
				fmt.Fprintln(a.stderr, text)
				told = true
			}
		case err != nil && !errors.As(err, new(*problem.Problem)) && !holdsData(a):
			return false, context.Cause(ctx)
		}
		if err := retry.Wait(ctx, 100*time.Millisecond); err != nil {
			return false, err
		}
	}
}

// holdsData reports whether a process still uses the data directory: the log and the store are
// closed after the admin socket. It returns false if that cannot be known: over TCP, or if the
// caller may not read the directory.
func holdsData(a *app) bool {
	if a.server != "" {
		return false
	}
	c, _, err := a.config()
	if err != nil {
		return false
	}
	unlock, err := badgerfile.LockDir(c.DataDir)
	if err == nil {
		unlock()
	}
	return errors.Is(err, badgerfile.ErrInUse)
}
