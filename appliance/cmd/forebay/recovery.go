package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"forebay/appliance/config"
	"forebay/appliance/recovery"
	"forebay/httpapi/admin"
	"forebay/wal"
	"forebay/wal/disk"
)

func walCommand(a *app) *cobra.Command {
	return menu("wal",
		command("verify [DIR]", withLog(a, "verify", wal.Verify, func(r logReport) error {
			if len(r.Findings) == 0 {
				return a.print(r, func(w io.Writer, answer any) { facts(w, answer); row(w, "the log is whole") })
			}
			if err := a.print(r, facts); err != nil {
				return err
			}
			return fmt.Errorf("the log is damaged (%d findings), and the appliance will not start with it; "+
				"`forebay wal salvage` rebuilds it from what can be read, and keeps the damaged one", len(r.Findings))
		})),
		command("salvage [DIR]", withLog(a, "salvage", salvage, func(r logReport) error {
			if r.CorruptDir == "" {
				return a.print(r, func(w io.Writer, _ any) { row(w, "nothing to salvage: the log is whole") })
			}
			r.Next = nextStep(r.Directory)
			return a.print(r, facts)
		})))
}

type logReport struct {
	Directory string `json:"directory"`
	wal.Summary
	Next string `json:"next_step,omitzero"`
}

// nextStep says what to do after a command that has changed a data directory. If root has just
// created that directory, it may have to be given to the service's user first.
func nextStep(dir string) string {
	text := "start the appliance, then run `forebay verify`: it counts what is missing"
	if info, err := os.Stat(dir); err == nil && os.Geteuid() == 0 && info.Sys().(*syscall.Stat_t).Uid == 0 {
		text = "if the service does not run as root, `chown -R forebay: " + dir + "`; " + text
	}
	return text
}

// withLog makes the action of a command for the log in the directory that is named or, without one,
// in that of the configuration.
func withLog(
	a *app, what string, do func(dir string) (wal.Summary, error), tell func(logReport) error,
) func(*cobra.Command, []string) error {
	return func(_ *cobra.Command, args []string) error {
		report := logReport{Directory: strings.Join(args, "")}
		if len(args) == 0 {
			c, _, err := a.config()
			if err != nil {
				return err
			}
			report.Directory = c.WALDir()
		}
		if info, err := os.Stat(report.Directory); err != nil || !info.IsDir() {
			return fmt.Errorf("%s is not the directory of a log; name it, or the configuration with --config", report.Directory)
		}
		var err error
		if report.Summary, err = do(report.Directory); err != nil && !errors.Is(err, wal.ErrNothingToSalvage) {
			return fmt.Errorf("%s log: %w", what, err)
		}
		return tell(report)
	}
}

func salvage(dir string) (s wal.Summary, err error) {
	err = recovery.PreserveOwner(dir, func() (err error) { s, err = wal.Salvage(dir); return err })
	return s, err
}

func backupCommand(a *app) *cobra.Command {
	var force bool
	cmd := command("backup FILE", a.withClient(func(ctx context.Context, c *admin.Client, args []string) error {
		file := args[0]
		if file == "-" {
			_, err := c.Stream(ctx, requestOf("backup"), nil, a.stdout)
			return err
		}
		if _, err := os.Lstat(file); err == nil && !force {
			return fmt.Errorf("%s exists; choose another name or add --force", file)
		}
		size := int64(0)
		write := func(w io.Writer) (err error) {
			size, err = c.Stream(ctx, requestOf("backup"), nil, w)
			return err
		}
		if err := disk.ReplaceFile(file, disk.Private, write); err != nil {
			return fmt.Errorf("write backup: %w", err)
		}
		return a.print(map[string]any{"file": file, "bytes": size}, facts)
	}))
	cmd.Flags().BoolVar(&force, "force", false, "")
	return cmd
}

func restoreCommand(a *app) *cobra.Command {
	var r recovery.RestoreOptions
	cmd := command("restore [FILE]", func(cmd *cobra.Command, args []string) error {
		if err := oneSource(r, args); err != nil {
			return err
		}
		c, sources, err := a.config()
		if err == nil && r.Part != "raft" && r.Part != "store" { // the numbers of the log continue after those in the database
			err = c.ReadDatabaseURL(sources)
		}
		if err != nil {
			return err
		}
		r.BackupFile = strings.Join(args, "")
		return restore(cmd.Context(), a, c, r)
	})
	cmd.Flags().StringVar(&r.Part, "component", "", "")
	cmd.Flags().BoolVar(&r.Empty, "empty", false, "")
	cmd.Flags().BoolVar(&r.AsIs, "as-is", false, "")
	cmd.Flags().BoolVar(&r.LoseAccounts, "yes-lose-accounts", false, "")
	return cmd
}

func restore(ctx context.Context, a *app, c config.Config, r recovery.RestoreOptions) error {
	var report struct {
		recovery.RestoreResult
		Held string `json:"messages_paused,omitzero"`
		Next string `json:"next_step"`
	}
	restore := func() (err error) { report.RestoreResult, err = recovery.Restore(ctx, c, r); return err }
	err := recovery.PreserveOwner(c.DataDir, restore, c.WALDir())
	if err != nil && report.MovedTo != "" {
		return fmt.Errorf("%w; what was there before is in %s", err, report.MovedTo)
	}
	if err != nil {
		return err
	}
	switch {
	case c.UsesEmbeddedStore() && (r.Part == "" || r.Part == "store" && !r.Empty):
		report.Held = "nothing is sent after the start, " + releaseLater
	case !c.UsesEmbeddedStore() && r.Part == "":
		report.Held = "if the database was restored, too, nothing is sent after the start, " + releaseLater
	}
	report.Next = nextStep(c.DataDir)
	return a.print(report, facts)
}

const releaseLater = "because the store cannot know what was sent since the backup: " +
	"look at `forebay message list --status queued`, then run `forebay message release`"

// oneSource refuses a command line that does not say clearly what is restored from what.
func oneSource(r recovery.RestoreOptions, args []string) error {
	sources := len(args)
	for _, flag := range []bool{r.Empty, r.AsIs} {
		if flag {
			sources++
		}
	}
	switch {
	case r.Part == "" && (r.Empty || r.AsIs):
		return usagef("forebay restore: --empty and --as-is are for a single part: add --component raft, wal or store")
	case sources != 1:
		return usagef("forebay restore needs FILE, the backup; or, to replace a part without one, either --empty or --as-is")
	}
	return nil
}
