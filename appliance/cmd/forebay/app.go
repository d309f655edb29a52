package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"os/user"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/disk"
)

// app holds the environment of one invocation of the program, so that tests can run commands
// in-process.
type app struct {
	version string
	environ []string
	stdin   io.Reader
	stdout  io.Writer
	stderr  io.Writer // `forebay serve` replaces this with a *logQueue

	isDevOnly bool // see isDevOnlyBuild

	// dial connects to the admin API. If it is nil, the default dialer is used.
	dial func(ctx context.Context, network, address string) (net.Conn, error)
	// inspectService replaces the function of that name, unless it is nil.
	inspectService func(ctx context.Context, configPath string) systemdService

	// Global flags.

	configPath   string
	outputFormat string
	serverURL    string
	tokenFile    string

	assumeYes bool // the flag --yes; see addYesFlag
}

func (a *app) getenv(name string) string { return config.LookupEnv(a.environ, name) }

type usageError struct{ error }

func usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// newCommand returns a command that validates its positional arguments against use, the cobra usage
// line. In that line, WORD is required, [WORD] is optional, and [WORD…] accepts any number of
// values. The help text comes from help.txt.
func newCommand(use string, run func(cmd *cobra.Command, args []string) error) *cobra.Command {
	return &cobra.Command{Use: use, Args: checkArguments, RunE: run}
}

func checkArguments(cmd *cobra.Command, args []string) error {
	names := strings.Fields(cmd.Use)[1:]
	minArgs, maxArgs := 0, len(names)
	for _, name := range names {
		if !strings.HasPrefix(name, "[") {
			minArgs++
		}
		if strings.Contains(name, "…") {
			maxArgs = len(args)
		}
	}
	if len(args) >= minArgs && len(args) <= maxArgs {
		return nil
	}
	expectedArgs := cmp.Or(strings.Join(names, " "), "no arguments")
	return usagef("%s takes %s, got %d; see `%[1]s --help`", cmd.CommandPath(), expectedArgs, len(args))
}

// newCommandGroup returns a command that does nothing except hold subcommands.
func newCommandGroup(name string, commands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: name, Args: cobra.ArbitraryArgs, RunE: requireSubcommand}
	cmd.AddCommand(commands...)
	return cmd
}

// requireSubcommand is the action of a command group. It returns a usage error for a missing or
// unknown subcommand.
func requireSubcommand(cmd *cobra.Command, args []string) error {
	var names []string
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() {
			names = append(names, c.Name())
		}
	}
	if len(args) == 0 {
		return usagef("%s: missing subcommand; choose from %s",
			cmd.CommandPath(), strings.Join(names, ", "))
	}
	cmd.SuggestionsMinimumDistance = 2
	if suggestions := cmd.SuggestionsFor(args[0]); len(suggestions) > 0 {
		return usagef("%s: unknown command %q; did you mean %s?",
			cmd.CommandPath(), args[0], strings.Join(suggestions, " or "))
	}
	return usagef("%s: unknown command %q; choose from %s", cmd.CommandPath(), args[0], strings.Join(names, ", "))
}

// loadConfig loads the configuration without reading secret files, because the current user may not
// have access to them. If no configuration file was specified, loadConfig uses the default file. If
// the default file does not exist, loadConfig returns the configuration of `forebay serve --dev`,
// unless a variable names a data directory that development mode has not used.
func (a *app) loadConfig() (config.Config, config.ValueSources, error) {
	files := a.configFiles()
	if files.LacksDefaultFile {
		c, sources, err := config.LoadDev(devDataDir, a.environ)
		_, keyErr := os.Stat(devKeyFile(c))
		if keyErr == nil || sources.Location("data_dir") == "" {
			return c, sources, err
		}
	}
	return files.LoadWithoutSecrets()
}

// invokingUser returns the login name of the person who ran this command through sudo or su, or ""
// if the user was not switched.
func (a *app) invokingUser() string {
	if name := a.getenv("SUDO_USER"); name != "" {
		return name
	}
	uid, err := os.ReadFile("/proc/self/loginuid") // su does not change the login UID
	if err != nil || string(uid) == strconv.Itoa(os.Getuid()) {
		return ""
	}
	login, err := user.LookupId(string(uid))
	if err != nil {
		return ""
	}
	return login.Username
}

func (a *app) adminClient() (*admin.Client, error) {
	if a.serverURL == "" {
		c, _, err := a.loadConfig()
		if errors.As(err, new(config.Problems)) {
			if _, statErr := os.Stat(c.AdminSocket()); statErr == nil {
				// The configuration files are invalid, but the admin socket exists, so a server may
				// still be running with an earlier configuration. Ignore the error and connect to
				// the socket.
				err = nil
			}
		}

		client := admin.NewSocketClient(c.AdminSocket())
		client.OnBehalfOfUser, client.Dial = a.invokingUser(), a.dial
		return client, err
	}

	token := ""
	if a.tokenFile != "" {
		content, err := disk.ReadSecret(a.tokenFile)
		if err != nil {
			return nil, fmt.Errorf("read token: %w", err)
		}
		token = strings.TrimRight(string(content), "\r\n")
	}

	client, err := admin.NewClient(a.serverURL, token)
	if err != nil {
		return nil, usageError{err}
	}
	client.Dial = a.dial
	return client, nil
}

// withClient returns a cobra action that connects to the running node's admin API and passes the
// client to the given function.
func (a *app) withClient(
	run func(ctx context.Context, c *admin.Client, args []string) error,
) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		c, err := a.adminClient()
		if errors.Is(err, fs.ErrPermission) {
			return withPermissionHint(err)
		}
		if err != nil {
			return err
		}
		defer c.Close()
		return a.withConnectionHint(run(cmd.Context(), c, args))
	}
}

func withPermissionHint(err error) error {
	return fmt.Errorf("%w; run this command as root or as a member of the service's group "+
		"(forebay, if installed from the package)", err)
}

// withConnectionHint appends advice to err if the node was unreachable or rejected the token.
func (a *app) withConnectionHint(err error) error {
	if errors.Is(err, admin.ErrUnreachable) && a.serverURL == "" {
		if errors.Is(err, fs.ErrPermission) {
			return withPermissionHint(err)
		}
		return fmt.Errorf("%w; start the server, or specify its configuration file with --config",
			err)
	}
	switch {
	case !problem.Is(err, problem.Unauthenticated):
		return err
	case a.tokenFile == "":
		return fmt.Errorf("%w: add --token-file FILE", err)
	}
	return fmt.Errorf("%w: the server does not recognize the token in %s (see `forebay token "+
		"list`)", err, a.tokenFile)
}
