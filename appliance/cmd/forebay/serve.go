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
	cmd := command("serve", func(cmd *cobra.Command, _ []string) error {
		if dev && a.configPath != "" {
			return usagef("forebay serve: --dev uses no configuration file; leave out --config, or --dev")
		}
		signal.Ignore(syscall.SIGPIPE) // the appliance goes on when nobody reads its log any more
		log := newLogQueue(a.stderr)
		a.stderr = log
		return serveAgain(cmd.Context(), a, func() error { return loadAndServe(cmd.Context(), a, log, dev) })
	})
	cmd.Flags().BoolVar(&dev, "dev", false, "")
	return cmd
}

func loadAndServe(ctx context.Context, a *app, log *logQueue, dev bool) error {
	files := config.Files{Path: config.ResolvePath(a.configPath, a.environ), Environ: a.environ}
	load := files.Load
	if dev {
		files, load = config.Files{}, func() (config.Config, config.Sources, error) { return loadDev(a.environ) }
	}
	with, err := reload.LoadStartup(load, appliance.Check)
	if err != nil {
		return err
	}
	c := with.Config
	logger, setLog := newLogger(log)
	setLog(c.Log)
	slog.SetDefault(logger) // libraries that log through the standard log, too
	for _, text := range config.Warnings(c, with.Sources) {
		logger.Warn("configuration", "warning", text)
	}
	pressure.TuneRuntime(c, a.env)
	o := appliance.Options{Config: c, Refused: with.FilesErr, Missing: with.DisabledComponents, Files: files, Version: buildVersion(a.version).Version,
		Logger: logger, LinesDropped: log.dropped.Load,
		Process: func(c config.Config) error {
			pressure.SetSoftMemoryLimit(c, a.env)
			setLog(c.Log)
			return nil
		}}
	if dev {
		o.Ready = func(ctx context.Context) error { return greet(ctx, a.stdout, c) }
	}
	return explain(serve(ctx, o), c)
}

func inheritedListeners() (map[string]net.Listener, error) {
	named, err := activation.ListenersWithNames()
	if err != nil {
		return nil, fmt.Errorf("take over the sockets of the service manager: %w", err)
	}
	listeners := map[string]net.Listener{}
	for name, ls := range named {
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
	s, err := appliance.New(o)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	defer reloadOnHangup(ctx, s, hangups, o.Logger)()
	return s.Run(ctx)
}

func explain(err error, c config.Config) error {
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
	ctx context.Context, s *appliance.Appliance, signals <-chan os.Signal, logger *slog.Logger,
) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var done sync.WaitGroup
	done.Go(func() {
		for {
			select {
			case <-signals:
				if _, err := s.Reload(ctx, reload.SourceSignal, "SIGHUP"); err != nil {
					logger.Error("configuration: the reload after SIGHUP failed", "err", err)
				}
			case <-ctx.Done():
				return
			}
		}
	})
	return func() {
		cancel()
		done.Wait()
	}
}

// systemd starts a service again at once after it has failed, because clients wait. If the reason
// stays, such as a full disk, the pauses must get longer. systemd can do that by itself only from
// version 254 on (RestartSteps). So each start adds a byte to a file in the runtime directory,
// which survives restarts, and a start that finds several bytes there waits first. An operator who
// stops the service ends that wait, and the next start counts as the first.

const (
	quickStarts = 3           // number of starts that fail in a row before the next one waits
	longestWait = time.Minute // between two starts
	livesAfter  = time.Minute // a process that has run for this long counts as started
)

func waitAfter(failed int64) time.Duration {
	if failed < quickStarts {
		return 0
	}
	return min(time.Second<<min(failed-quickStarts, 10), longestWait)
}

// serveAgain runs serve, after a wait if the last starts have failed. Without a service manager
// there is no wait.
func serveAgain(ctx context.Context, a *app, serve func() error) error {
	dir := a.env("RUNTIME_DIRECTORY") // systemd.exec(5)
	if dir == "" {
		return serve()
	}
	file := filepath.Join(dir, "starts")
	lives := func() { _ = os.Remove(file) }
	if info, err := os.Stat(file); err == nil && waitAfter(info.Size()) > 0 {
		wait := waitAfter(info.Size())
		fmt.Fprintf(a.stderr, "forebay: the last %d starts have failed; trying again in %v "+
			"(at once with `systemctl restart forebay`)\n", info.Size(), wait)
		if retry.Wait(ctx, wait) != nil {
			lives()
			return nil
		}
	}
	// If the file cannot be written, the next start only comes sooner.
	if f, err := os.OpenFile(file, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600); err == nil {
		_, _ = f.WriteString(".")
		_ = f.Close()
	}
	defer time.AfterFunc(livesAfter, lives).Stop()
	err := serve()
	if err == nil {
		lives()
	}
	return err
}
