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

	configPath string
	output     string
	server     string
	tokenFile  string
}

func (a *app) env(name string) string { return config.LookupEnv(a.environ, name) }

type versionInfo struct {
	Version  string `json:"version"`
	Go       string `json:"go"`
	Platform string `json:"platform"`
}

func buildVersion(linked string) versionInfo {
	if info, ok := debug.ReadBuildInfo(); ok && linked == "dev" && info.Main.Version != "" && info.Main.Version != "(devel)" {
		linked = info.Main.Version
	}
	return versionInfo{Version: linked, Go: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH}
}

type usageError struct{ error }

func usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// command makes a command that takes the arguments of its use line: WORD is required, [WORD] is
// optional, and [WORD…] stands for any number of them. Its texts are in help.txt.
func command(use string, do func(cmd *cobra.Command, args []string) error) *cobra.Command {
	return &cobra.Command{Use: use, Args: checkArguments, RunE: do}
}

func checkArguments(cmd *cobra.Command, args []string) error {
	names := strings.Fields(cmd.Use)[1:]
	least, most := 0, len(names)
	for _, name := range names {
		if !strings.HasPrefix(name, "[") {
			least++
		}
		if strings.Contains(name, "…") {
			most = len(args)
		}
	}
	if len(args) >= least && len(args) <= most {
		return nil
	}
	wanted := cmp.Or(strings.Join(names, " "), "no arguments")
	return usagef("%s takes %s, got %d; see `%[1]s --help`", cmd.CommandPath(), wanted, len(args))
}

// menu makes a command that only has other commands below it.
func menu(name string, commands ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: name, Args: cobra.ArbitraryArgs, RunE: chooseCommand}
	cmd.AddCommand(commands...)
	return cmd
}

// chooseCommand runs if no command of a menu was named, or one that does not exist.
func chooseCommand(cmd *cobra.Command, args []string) error {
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
	if near := cmd.SuggestionsFor(args[0]); len(near) > 0 {
		return usagef("%s: unknown command %q; did you mean %s?", cmd.CommandPath(), args[0], strings.Join(near, " or "))
	}
	return usagef("%s: unknown command %q; choose from %s", cmd.CommandPath(), args[0], strings.Join(names, ", "))
}

// config loads the configuration without its secrets, which the caller may not be allowed to read.
// If no file was named and the usual one does not exist, it returns the configuration of `forebay
// serve --dev`.
func (a *app) config() (config.Config, config.Sources, error) {
	path := config.ResolvePath(a.configPath, a.environ)
	if path == config.DefaultPath && a.configPath == "" {
		if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
			return config.LoadDev(devDir, a.environ)
		}
	}
	return config.Load(path, a.environ)
}

// person returns the login of whoever runs this command as another user, or "".
func (a *app) person() string {
	if name := a.env("SUDO_USER"); name != "" {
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

func (a *app) client() (*admin.Client, error) {
	if a.server == "" {
		c, _, err := a.config()
		if errors.As(err, new(config.Problems)) {
			if _, statErr := os.Stat(c.AdminSocket()); statErr == nil {
				err = nil // an appliance is running, with the configuration from before these mistakes
			}
		}
		client := admin.NewSocketClient(c.AdminSocket())
		client.OnBehalfOf, client.Dial = a.person(), a.dial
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
	client, err := admin.NewClient(a.server, token)
	if err != nil {
		return nil, usageError{err}
	}
	client.Dial = a.dial
	return client, nil
}

// withClient makes the action of a command that talks to the running appliance.
func (a *app) withClient(
	talk func(ctx context.Context, c *admin.Client, args []string) error,
) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		c, err := a.client()
		if errors.Is(err, fs.ErrPermission) {
			return ownersOnly(err)
		}
		if err != nil {
			return err
		}
		defer c.Close()
		return a.advise(talk(cmd.Context(), c, args))
	}
}

func ownersOnly(err error) error {
	return fmt.Errorf("%w; run this as root, or as a member of the group that may use it (forebay, with the package)", err)
}

// advise adds to an error what to do if the appliance was not reached, or did not accept the
// caller's token.
func (a *app) advise(err error) error {
	if errors.Is(err, admin.ErrUnreachable) && a.server == "" {
		if errors.Is(err, fs.ErrPermission) {
			return ownersOnly(err)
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
