package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/recovery"
	"forebay/httpapi/admin"
)

const (
	// packageBackupTimerLink exists while the package's forebay-backup.timer is enabled.
	packageBackupTimerLink = "/etc/systemd/system/timers.target.wants/forebay-backup.timer"

	failureReportTimeout = 5 * time.Second

	// withoutTerminalAdvice is for a backup that would pass through a terminal.
	withoutTerminalAdvice = "redirect it, and run docker or kubectl without -t, or docker " +
		"compose with -T"
)

// backupTimerLink returns appliance.Options.BackupTimerLink for a node that has the given
// configuration file. The timer backs up only the node that systemd runs with the package's file.
func (a *app) backupTimerLink(configPath string) string {
	if configPath != config.DefaultPath || a.getenv("RUNTIME_DIRECTORY") == "" {
		return ""
	}
	return packageBackupTimerLink
}

// backupRun is one run of `forebay backup`.
type backupRun struct {
	*app
	client      *admin.Client
	force       bool
	hasReceived bool // the node has begun to send the backup
}

func backupCommand(a *app) *cobra.Command {
	b := &backupRun{app: a}
	cmd := newCommand("backup FILE", a.withClient(b.run))
	cmd.Flags().BoolVar(&b.force, "force", false, "")
	return cmd
}

func (b *backupRun) run(ctx context.Context, c *admin.Client, args []string) error {
	b.client = c
	file := args[0]
	size, err := b.save(ctx, file)
	if err != nil {
		b.reportFailure(ctx, err)
		return err
	}

	warning := backupWarning(ctx, c)
	if file == "-" {
		if warning != "" {
			fmt.Fprintln(b.stderr, "warning:", warning)
		}
		return nil
	}
	result := map[string]any{"file": file, "bytes": size}
	if warning != "" {
		result["warning"] = warning
	}
	return b.print(result, printFields)
}

func (b *backupRun) save(ctx context.Context, file string) (size int64, err error) {
	if file == "-" {
		if isTerminal(b.stdout) {
			return 0, errors.New("standard output is a terminal, which would damage the backup; " +
				withoutTerminalAdvice)
		}
		signal.Ignore(syscall.SIGPIPE) // or the process would die without a report
		return b.download(ctx, b.stdout)
	}

	if _, err := os.Lstat(file); err == nil && !b.force {
		return 0, fmt.Errorf("%s already exists; choose another name or add --force", file)
	}
	// The backup would replace a device such as /dev/stdout, and not be written to it.
	if info, err := os.Stat(file); err == nil && !info.Mode().IsRegular() {
		return 0, fmt.Errorf("%s is not a regular file; name one, or - for standard output", file)
	}
	if size, err = b.writeFile(ctx, file); err != nil {
		return 0, fmt.Errorf("write backup: %w", err)
	}
	return size, nil
}

func (b *backupRun) download(ctx context.Context, w io.Writer) (int64, error) {
	return b.client.Stream(ctx, routeFor("backup"), nil, noticingWriter{w, &b.hasReceived})
}

// noticingWriter sets isUsed at every write, even one that fails.
type noticingWriter struct {
	io.Writer
	isUsed *bool
}

func (w noticingWriter) Write(p []byte) (int, error) {
	*w.isUsed = true
	return w.Writer.Write(p)
}

// reportFailure tells the node, even after an interrupt such as a scheduler's timeout. If the
// report fails too, the node finds later that a backup is overdue.
func (b *backupRun) reportFailure(ctx context.Context, cause error) {
	isAttended := isTerminal(b.stdin) || isTerminal(b.stderr)
	if isAttended && !b.hasReceived {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), failureReportTimeout)
	defer cancel()
	_, _ = admin.Call[any](ctx, b.client, recovery.BackupFailureRoute, recovery.BackupFailure{
		Cause: cause.Error(), HasReceived: b.hasReceived, IsAttended: isAttended})
}

// backupWarning says which secrets a backup exposes. It returns "" if all secrets are encrypted.
func backupWarning(ctx context.Context, c *admin.Client) string {
	status, err := admin.Call[cluster.EncryptionStatus](ctx, c, routeFor("encryption status"), nil)
	switch {
	case err != nil:
		return "cannot tell whether the secrets in the backup are encrypted: " + err.Error()
	case status.UnencryptedSecrets == 0:
		return ""
	}
	return fmt.Sprintf("the backup contains %d secrets in clear text (%s); see "+
		"security.md in the manual to encrypt them",
		status.UnencryptedSecrets, config.UnencryptedSecretsText)
}
