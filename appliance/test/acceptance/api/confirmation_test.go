package api

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/problem"
)

// wantRestoreToAsk runs a restore whose confirmation is declined, and checks that the question
// contains want.
func wantRestoreToAsk(t *testing.T, n *appliancetest.Node, opts recovery.RestoreOptions, want string) {
	t.Helper()
	errDeclined, question := errors.New("declined"), ""
	opts.Confirm = func(_ context.Context, consequences string) error {
		question = consequences
		return errDeclined
	}
	result, err := recovery.Restore(t.Context(), n.StartupConfig(), opts)
	if !errors.Is(err, errDeclined) || result.OldDataMovedTo != "" || !strings.Contains(question, want) {
		t.Errorf("restore: got %+v, %v and the question %q, want no change and %q", result, err, question, want)
	}
}

// A restore of the embedded store must say how many messages it discards. Afterward, the release
// must say how many messages it may repeat, not counting those that were accepted since the
// restore.
func TestRestoreAndReleaseSayHowManyMessagesAreAffected(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore, appliancetest.WithWebhooks)
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "force the breaker open", err)
		submit := func(count int) (ids []string) {
			for range count {
				ids = append(ids,
					n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b"}))
			}
			appliancetest.WaitUntilDrained(t, n.Admin)
			return ids
		}
		inBackup, file, key := submit(3), filepath.Join(t.TempDir(), "backup.zip"), n.APIKey
		n.BackUp(file)
		submit(2)
		must(t, "stop", n.Stop())
		wantRestoreToAsk(t, n, recovery.RestoreOptions{BackupFile: file}, "Up to 2 messages are lost")
		wantRestoreToAsk(t, n, recovery.RestoreOptions{Component: "store", Reinitialize: true},
			"Up to 5 messages are lost")

		_, err = recovery.Restore(t.Context(), n.StartupConfig(), recovery.RestoreOptions{BackupFile: file})
		must(t, "restore", err)
		n = appliancetest.StartWithConfig(t, n.StartupConfig())
		n.APIKey = key
		time.Sleep(time.Second)
		submit(1)
		if got := acceptance.ListPossibleRepeats(t, n); !slices.Equal(got, inBackup) {
			t.Errorf("messages that may repeat: got %v, want %v", got, inBackup)
		}
		acceptance.AwaitProblem(t, n, "POST /messages/release", problem.ConfirmationRequired, "3 pending messages")
		must(t, "release", n.Admin.ReleasePausedMessages(t.Context()))
		if got := acceptance.ListPossibleRepeats(t, n); len(got) > 0 {
			t.Errorf("after the release: got %v, want no messages", got)
		}
	})
}

func TestReplacingWALSaysHowManyMessagesAreLost(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		pg.Stop(pgtest.StopFast)
		for range 3 {
			n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		}
		n.Kill()
		pg.Start()
		wantRestoreToAsk(t, n, recovery.RestoreOptions{Component: "wal", Reinitialize: true}, "It holds 3 messages")
	})
}
