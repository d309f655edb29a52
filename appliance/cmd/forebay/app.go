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
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

// app is one run of the program, with everything that it uses of its environment.
type app struct {
	version string
	environ []string
	stdin   io.Reader
	stdout  io.Writer
	stderr  io.Writer // a *logQueue for `forebay serve`

	// dial connects to the admin API. Nil means the operating system's network.
	dial func(ctx context.Context, network, address string) (net.Conn, error)

	// Flags of every command:

	configPath   string
	outputFormat string
	serverURL    string
	tokenFile    string
}

func (a *app) getenv(name string) string { return config.LookupEnv(a.environ, name) }

type versionInfo struct {
	Version  string `json:"version"`
	Go       string `json:"go"`
	Platform string `json:"platform"`
}

func buildVersion(version string) versionInfo {
	if info, ok := debug.ReadBuildInfo(); ok && version == "dev" && info.Main.Version != "" && info.Main.Version != "(devel)" {
		version = info.Main.Version
	}
	return versionInfo{Version: version, Go: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH}
}

type usageError struct{ error }

func usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// newCommand makes a command that takes the arguments of its use line: WORD is required, [WORD] is
// optional, and [WORD…] stands for any number of them. Its texts are in help.txt.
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
	wanted := cmp.Or(strings.Join(names, " "), "no arguments")
	return usagef("%s takes %s, got %d; see `%[1]s --help`", cmd.CommandPath(), wanted, len(args))
}

// newCommandGroup makes a command that only has other commands below it.
func newCommandGroup(name string, commands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: name, Args: cobra.ArbitraryArgs, RunE: requireSubcommand}
	cmd.AddCommand(commands...)
	return cmd
}

// requireSubcommand runs if no command of a menu was named, or one that does not exist.
func requireSubcommand(cmd *cobra.Command, args []string) error {
	var names []string
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() {
			names = append(names, c.Name())
		}
	}
	if len(args) == 0 {
		return usagef("%s: which command? Choose from %s", cmd.CommandPath(), strings.Join(names, ", "))
	}
	cmd.SuggestionsMinimumDistance = 2
	if suggestions := cmd.SuggestionsFor(args[0]); len(suggestions) > 0 {
		return usagef("%s: unknown command %q; did you mean %s?", cmd.CommandPath(), args[0], strings.Join(suggestions, " or "))
	}
	return usagef("%s: unknown command %q; choose from %s", cmd.CommandPath(), args[0], strings.Join(names, ", "))
}

// loadConfig loads the configuration without its secrets, which the caller may not be allowed to read.
// If no file was named and the usual one does not exist, it returns the configuration of `forebay
// serve --dev`.
func (a *app) loadConfig() (config.Config, config.Sources, error) {
	path := config.ResolvePath(a.configPath, a.environ)
	if path == config.DefaultPath && a.configPath == "" {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return config.LoadDev(devDataDir, a.environ)
		}
	}
	return config.Load(path, a.environ)
}

// originalUser returns the login of whoever runs this command as another user, or "".
func (a *app) originalUser() string {
	if name := a.getenv("SUDO_USER"); name != "" {
		return name
	}
	uid, err := os.ReadFile("/proc/self/loginuid") // su does not change it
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
				err = nil // an appliance is running, with the configuration from before these mistakes
			}
		}
		client := admin.NewSocketClient(c.AdminSocket())
		client.OnBehalfOf, client.Dial = a.originalUser(), a.dial
		return client, err
	}
	token := ""
	if a.tokenFile != "" {
		content, err := os.ReadFile(a.tokenFile)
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

// withClient makes the action of a command that talks to the running appliance.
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
	return fmt.Errorf("%w; run this as root, or as a member of the group that may use it (forebay, with the package)", err)
}

// withConnectionHint adds to an error what to do if the appliance was not reached, or did not accept the
// caller's token.
func (a *app) withConnectionHint(err error) error {
	if errors.Is(err, admin.ErrUnreachable) && a.serverURL == "" {
		if errors.Is(err, fs.ErrPermission) {
			return withPermissionHint(err)
		}
		return fmt.Errorf("%w; start it, or name its configuration with --config", err)
	}
	switch {
	case !problem.Is(err, problem.Unauthenticated):
		return err
	case a.tokenFile == "":
		return fmt.Errorf("%w: add --token-file FILE", err)
	}
	return fmt.Errorf("%w: the appliance does not know the token in %s (see `forebay token list`)", err, a.tokenFile)
}
