package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/coreos/go-systemd/v22/activation"
	"github.com/spf13/cobra"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/pressure"
	"forebay/appliance/reload"
	"forebay/sink/retry"
)

func serveCommand(a *app) *cobra.Command {
	var dev bool
	cmd := newCommand("serve", func(cmd *cobra.Command, _ []string) error {
		if dev && a.configPath != "" {
			return usagef("forebay serve: --dev uses no configuration file; leave out --config, or --dev")
		}
		signal.Ignore(syscall.SIGPIPE) // the appliance goes on when nobody reads its log any more
		log := newLogQueue(a.stderr)
		a.stderr = log
		return serveWithRestartBackoff(cmd.Context(), a, func() error { return loadAndServe(cmd.Context(), a, log, dev) })
	})
	cmd.Flags().BoolVar(&dev, "dev", false, "")
	return cmd
}

func loadAndServe(ctx context.Context, a *app, log *logQueue, dev bool) error {
	files := config.Files{Path: config.ResolvePath(a.configPath, a.environ), Environ: a.environ}
	load := files.Load
	if dev {
		files, load = config.Files{}, func() (config.Config, config.Sources, error) { return loadDevConfig(a.environ) }
	}
	startup, err := reload.LoadStartup(load, appliance.CheckConfig)
	if err != nil {
		return err
	}
	c := startup.Config
	logger, configureLog := newLogger(log)
	configureLog(c.Log)
	slog.SetDefault(logger) // libraries that log through the standard log, too
	for _, text := range config.Warnings(c, startup.Sources) {
		logger.Warn("configuration", "warning", text)
	}
	pressure.TuneRuntime(c, a.getenv)
	o := appliance.Options{Config: c, FilesErr: startup.FilesErr, DisabledComponents: startup.DisabledComponents, Files: files, Version: buildVersion(a.version).Version,
		Logger: logger, DroppedLogLines: log.dropped.Load,
		ApplyProcessConfig: func(c config.Config) error {
			pressure.SetSoftMemoryLimit(c, a.getenv)
			configureLog(c.Log)
			return nil
		}}
	if dev {
		o.OnReady = func(ctx context.Context) error { return printDevWelcome(ctx, a.stdout, c) }
	}
	return explainServeError(serve(ctx, o), c)
}

func inheritedListeners() (map[string]net.Listener, error) {
	byName, err := activation.ListenersWithNames()
	if err != nil {
		return nil, fmt.Errorf("take over the sockets of the service manager: %w", err)
	}
	listeners := map[string]net.Listener{}
	for name, ls := range byName {
		switch name {
		case "api", "ops", "admin":
		default:
			return nil, fmt.Errorf("systemd passes a socket named %q: its unit needs FileDescriptorName=api, ops or admin", name)
		}
		if len(ls) != 1 {
			return nil, fmt.Errorf("systemd passes %d sockets named %q: keep a single ListenStream= in that unit", len(ls), name)
		}
		listeners[name] = ls[0]
	}
	return listeners, nil
}

func serve(ctx context.Context, o appliance.Options) (err error) {
	hangups := make(chan os.Signal, 1) // from here on, SIGHUP no longer ends the process
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	if o.Listeners, err = inheritedListeners(); err != nil {
		return err
	}
	node, err := appliance.New(o)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, node.Close()) }()
	defer reloadOnHangup(ctx, node, hangups, o.Logger)()
	return node.Run(ctx)
}

func explainServeError(err error, c config.Config) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, syscall.EADDRINUSE):
		return fmt.Errorf("%w: stop the program that listens there, or choose another port "+
			"(FOREBAY_HTTP_LISTEN=127.0.0.1:8081)", err)
	case errors.Is(err, syscall.EACCES):
		return fmt.Errorf("%w: %s and the sockets must belong to the user that runs forebay", err, c.DataDir)
	}
	return err
}

func reloadOnHangup(
	ctx context.Context, node *appliance.Appliance, signals <-chan os.Signal, logger *slog.Logger,
) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			select {
			case <-signals:
				if _, err := node.Reload(ctx, reload.SourceSignal, "SIGHUP"); err != nil {
					logger.Error("configuration: the reload after SIGHUP failed", "err", err)
				}
			case <-ctx.Done():
				return
			}
		}
	})
	return func() {
		cancel()
		wg.Wait()
	}
}

// systemd starts a service again at once after it has failed, because clients wait. If the reason
// stays, such as a full disk, the pauses must get longer. systemd can do that by itself only from
// version 254 on (RestartSteps). So each start adds a byte to a file in the runtime directory,
// which survives restarts, and a start that finds several bytes there waits first. An operator who
// stops the service ends that wait, and the next start counts as the first.

const (
	failedStartsBeforeBackoff = 3           // number of starts that fail in a row before the next one waits
	maxRestartBackoff         = time.Minute // between two starts
	stableUptime              = time.Minute // a process that has run for this long counts as started
)

func restartBackoff(failedStarts int64) time.Duration {
	if failedStarts < failedStartsBeforeBackoff {
		return 0
	}
	return min(time.Second<<min(failedStarts-failedStartsBeforeBackoff, 10), maxRestartBackoff)
}

// serveWithRestartBackoff runs serve, after a wait if the last starts have failed. Without a service manager
// there is no wait.
func serveWithRestartBackoff(ctx context.Context, a *app, serve func() error) error {
	dir := a.getenv("RUNTIME_DIRECTORY") // systemd.exec(5)
	if dir == "" {
		return serve()
	}
	file := filepath.Join(dir, "starts")
	resetFailures := func() { _ = os.Remove(file) }
	if info, err := os.Stat(file); err == nil && restartBackoff(info.Size()) > 0 {
		wait := restartBackoff(info.Size())
		fmt.Fprintf(a.stderr, "forebay: the last %d starts have failed; trying again in %v "+
			"(at once with `systemctl restart forebay`)\n", info.Size(), wait)
		if retry.Wait(ctx, wait) != nil {
			resetFailures()
			return nil
		}
	}
	// If the file cannot be written, the next start only comes sooner.
	if f, err := os.OpenFile(file, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600); err == nil {
		_, _ = f.WriteString(".")
		_ = f.Close()
	}
	defer time.AfterFunc(stableUptime, resetFailures).Stop()
	err := serve()
	if err == nil {
		resetFailures()
	}
	return err
}
