package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"math"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/coreos/go-systemd/v22/activation"
	"github.com/spf13/cobra"

	"forebay/appliance"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/pressure"
	"forebay/appliance/reload"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/sink/retry"
	"forebay/wal/disk"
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

func loadDev(environ []string) (config.Config, config.Sources, error) {
	c, sources, err := config.LoadDev(devDir, environ)
	if err == nil {
		err = devToken(&c)
	}
	return c, sources, config.JoinProblems(err, c.ReadSecrets(sources))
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

// newLogger makes the appliance's logger, which writes to q. set changes the level and the format
// of all its lines from then on.
func newLogger(q *logQueue) (logger *slog.Logger, set func(config.Log)) {
	json, text := new(slog.LevelVar), new(slog.LevelVar) // the level of the format that is not used is out of reach
	on := func(w io.Writer) *slog.Logger {
		return slog.New(slog.NewMultiHandler(
			slog.NewJSONHandler(w, &slog.HandlerOptions{Level: json}), slog.NewTextHandler(w, &slog.HandlerOptions{Level: text})))
	}
	text.Set(math.MaxInt)
	q.direct.Store(on(q.to))
	return on(q), func(c config.Log) {
		used, unused := json, text
		if c.Format == "text" {
			used, unused = text, json
		}
		_ = used.UnmarshalText([]byte(c.Level)) // the configuration accepts only the names of levels
		unused.Set(math.MaxInt)
	}
}

const (
	logQueueSize   = 10_000          // number of lines that wait for a slow reader
	lastLinesLimit = 2 * time.Second // how long the end of the process waits until the last lines are read
)

// logQueue writes the lines of the log. Whoever reads them may be slow, hang or be gone: no part of
// the appliance waits for that. Lines for which there is no room are dropped, and a line says how
// many.
type logQueue struct {
	to      io.Writer
	direct  atomic.Pointer[slog.Logger] // writes past the queue, for that line
	dropped atomic.Uint64               // number of lines since the start
	lines   chan []byte                 // nil ends the queue
	ended   chan struct{}               // closed when run has returned
}

func newLogQueue(to io.Writer) *logQueue {
	q := &logQueue{to: to, lines: make(chan []byte, logQueueSize), ended: make(chan struct{})}
	go q.run() // until close, which does not wait for a reader that hangs
	return q
}

func (q *logQueue) Write(line []byte) (int, error) {
	select {
	case q.lines <- bytes.Clone(line):
	default:
		q.dropped.Add(1)
	}
	return len(line), nil
}

func (q *logQueue) run() {
	defer close(q.ended)
	told := uint64(0)
	for line := <-q.lines; line != nil; line = <-q.lines {
		if _, err := q.to.Write(line); err != nil { // the reader is gone, or the disk with the log is full
			q.dropped.Add(1)
			continue
		}
		if all, logger := q.dropped.Load(), q.direct.Load(); all > told && logger != nil {
			logger.Warn("lines of this log were dropped, because nobody read them", "lines", all-told)
			told = all
		}
	}
}

func (q *logQueue) close() {
	limit := time.After(lastLinesLimit)
	select {
	case q.lines <- nil:
	case <-limit:
		return
	}
	select {
	case <-q.ended:
	case <-limit:
	}
}

const (
	devAccount = "dev"
	devTier    = "development"
)

// greet creates an account on an appliance that has just become ready, and prints commands that use
// it.
func greet(ctx context.Context, out io.Writer, c config.Config) error {
	client := admin.NewSocketClient(c.AdminSocket())
	defer client.Close()
	key, err := ensureKey(ctx, client, c.DevKeyFile())
	if err != nil {
		return fmt.Errorf("prepare the development account: %w", err)
	}
	receiver, err := receive(out)
	if err != nil {
		return fmt.Errorf("start a receiver of webhooks: %w", err)
	}
	page, err := pageURL(ctx, c)
	if err != nil {
		return fmt.Errorf("make a link to the status page: %w", err)
	}
	fmt.Fprint(out, greetingText(c, apiURL(c), key, receiver, page))
	return nil
}

// ensureKey returns the key in the file if that is still valid. Otherwise it creates the account if
// need be, and a new key.
func ensureKey(ctx context.Context, c *admin.Client, file string) (string, error) {
	keys, err := admin.Call[admin.List[account.Key]](ctx, c, requestOf("key list", devAccount), nil)
	if problem.Is(err, problem.NotFound) {
		body := cluster.CreateAccountRequest{ID: devAccount, Plan: devTier, Name: "Development"}
		_, err = admin.Call[any](ctx, c, requestOf("account create"), body)
	}
	if err != nil {
		return "", err
	}
	old, _ := os.ReadFile(file) // there is none before the first start
	valid := func(k account.Key) bool {
		return k.IsActive(time.Now()) && strings.Contains(string(old), k.ID)
	}
	if slices.ContainsFunc(keys.Data, valid) {
		return strings.TrimSpace(string(old)), nil
	}
	body := cluster.CreateKeyRequest{Label: "forebay serve --dev"}
	key, err := admin.Call[cluster.CreateKeyResponse](ctx, c, requestOf("key create", devAccount), body)
	if err != nil {
		return "", err
	}
	return key.Secret, writePrivate(file, key.Secret)
}

func devToken(c *config.Config) error {
	if c.HTTP.AdminTokenFile != "" || c.HTTP.OpsListen == "" {
		return nil
	}
	file := filepath.Join(c.DataDir, "admin.token")
	if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
		if err := os.MkdirAll(c.DataDir, 0o700); err != nil {
			return fmt.Errorf("make the data directory: %w", err)
		}
		if err := writePrivate(file, rand.Text()); err != nil {
			return fmt.Errorf("keep admin token: %w", err)
		}
	}
	c.HTTP.AdminTokenFile = file
	return nil
}

func writePrivate(file, text string) error {
	return disk.ReplaceFile(file, disk.Private, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, text)
		return err
	})
}

func greetingText(c config.Config, base, key, receiver, page string) string {
	var b strings.Builder
	send := func(message string) {
		fmt.Fprintf(&b, "  curl -sS -w '\\n' %s/v1/messages -H 'Authorization: Bearer %s' "+
			"-H 'Content-Type: application/json' -d '%s'\n\n", base, key, message)
	}
	fmt.Fprintf(&b, "\nforebay is ready. In another terminal, send a message, or a webhook that appears in this one:\n\n")
	send(`{"channel":"archive","body":"Hello, Forebay"}`)
	send(`{"channel":"webhook","to":"` + receiver + `","body":"Hello, webhook"}`)
	if page != "" {
		fmt.Fprintf(&b, "The status page shows them:\n\n  %s\n\n", page)
	}
	b.WriteString(channelsText(c))
	dir, err := filepath.Abs(c.DataDir)
	if err != nil {
		dir = c.DataDir
	}
	fmt.Fprintf(&b, "Its data is in %s. Ctrl-C stops it.\n\n", dir)
	return b.String()
}

// receive starts a server that prints the webhooks that it gets, and returns its address. It runs
// until the process ends.
func receive(out io.Writer) (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	server := &http.Server{ReadTimeout: time.Minute, Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(io.LimitReader(r.Body, 64<<10))
		fmt.Fprintf(out, "a webhook has arrived: %q\n", body)
	})}
	go func() { _ = server.Serve(l) }()
	return "http://" + l.Addr().String() + "/", nil
}
