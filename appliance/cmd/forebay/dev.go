package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/recovery"
	"forebay/httpapi/admin"
	"forebay/httpapi/client"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/wal/disk"
	"forebay/wal/message"
)

// statusPageURL returns a link that opens the status page already logged in, or "" if the ops
// listener is disabled. If the listener uses TLS, the link leads to the login form instead, because
// this process may not trust the certificate.
func statusPageURL(ctx context.Context, c config.Config) (string, error) {
	if c.HTTP.OpsListen == "" {
		return "", nil
	}
	if c.HTTP.OpsTLSCertFile != "" {
		return "https://" + config.DialableAddress(c.HTTP.OpsListen), nil
	}
	page := "http://" + config.DialableAddress(c.HTTP.OpsListen)
	token, err := disk.ReadSecret(c.HTTP.AdminTokenFile)
	if err != nil {
		return "", err
	}
	client, err := admin.NewClient(page, strings.TrimSpace(string(token)))
	if err != nil {
		return "", err
	}
	defer client.Close()
	session, err := client.Login(ctx)
	return page + "/login?session=" + session, err
}

// describeChannels returns a table that shows, for each channel, whether the development account's
// messages are really delivered or only captured.
func describeChannels(c config.Config) string {
	var b strings.Builder
	b.WriteString("How messages are handled, by channel:\n\n")
	for _, channel := range message.Channels {
		fmt.Fprintf(&b, "  %-9s %s\n", channel, describeChannel(c, channel))
	}
	return b.String() + "\n"
}

func describeChannel(c config.Config, channel message.Channel) string {
	var providers []string
	for name, p := range c.AllProviders() {
		if p.CanSend(channel) {
			providers = append(providers, name)
		}
	}
	slices.Sort(providers)
	servesDevAccount := func(name string) bool {
		return name == channel.Transport().String() ||
			slices.Contains(c.RateLimiting.Plans[devPlan].Providers, name)
	}
	unless := ", unless the account or its plan has the provider " + strings.Join(providers, " or ")
	switch {
	case channel == message.ChannelArchive:
		return "stored only"
	case !slices.Contains(c.EnabledChannels(), channel):
		return "rejected: the channel is disabled"
	case !channel.HasProviders() || slices.ContainsFunc(providers, servesDevAccount):
		return "really sent"
	case !c.Channels.CaptureOnly:
		return "rejected" + unless
	case len(providers) > 0:
		return "NOT sent, only captured" + unless
	}
	return "NOT sent, only captured and printed here; see packaging/doc/testing.md"
}

const devDataDir = "data" // default data directory of `forebay serve --dev`

func devKeyFile(c config.Config) string { return filepath.Join(c.DataDir, "dev.key") }

const (
	devAccount = "dev"
	devPlan    = "development"
)

// prepareDevConfig returns the configuration sources of `forebay serve --dev`. The flag --config is
// optional. FOREBAY_CONFIG and the default file are ignored, because they may belong to a
// production node on the same machine.
//
// The link to the status page needs an admin token. If none is configured, prepareDevConfig creates
// one in the data directory, and adds its path to the sources so that reloads keep it.
func (a *app) prepareDevConfig() (config.Files, error) {
	files := config.Files{Path: a.configPath, Environ: a.environ, DevDataDir: devDataDir}
	c, _, err := files.Load()
	if err == nil && a.isDevOnly {
		err = claimDevDataDir(c)
	}
	if err != nil || c.HTTP.AdminTokenFile != "" || c.HTTP.OpsListen == "" {
		return files, err
	}
	tokenFile := filepath.Join(c.DataDir, "admin.token")
	if _, err := os.Stat(tokenFile); errors.Is(err, fs.ErrNotExist) {
		if _, err := recovery.CheckFormat(c.DataDir); err != nil {
			return files, err
		}
		if err := os.MkdirAll(c.DataDir, 0o700); err != nil {
			return files, fmt.Errorf("create data directory: %w", err)
		}
		if err := writeSecretFile(tokenFile, rand.Text()); err != nil {
			return files, fmt.Errorf("save admin token: %w", err)
		}
	}
	tokenVar := config.EnvVarName("http.admin_token_file") + "=" + tokenFile
	files.Environ = append(slices.Clone(a.environ), tokenVar)
	return files, nil
}

// printDevWelcome sets up the development account once the node is ready, and prints example
// commands that use the account.
func printDevWelcome(ctx context.Context, terminal *devTerminal, c config.Config) error {
	socket := admin.NewSocketClient(c.AdminSocket())
	defer socket.Close()
	key, err := ensureDevAPIKey(ctx, socket, devKeyFile(c))
	if err != nil {
		return fmt.Errorf("set up development account: %w", err)
	}

	statusURL, err := statusPageURL(ctx, c)
	if err != nil {
		return fmt.Errorf("create status page link: %w", err)
	}

	var b strings.Builder
	portalURL, err := prepareDevExamples(ctx, terminal, c, key)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if err != nil {
		// The node is useful without the examples, which the developer's settings may rule out.
		fmt.Fprintf(&b, "\nforebay is ready, but its examples are not: %v\n\n"+
			"The API is at %s, and the API key is %s\n\n", err, c.HTTP.LocalURL(), key)
	} else {
		b.WriteString(describeDevExamples(c.HTTP.LocalURL(), key))
	}

	b.WriteString("Open in a browser:\n\n")
	for _, link := range []struct{ title, url string }{
		{"Status page", statusURL},
		{"Customer portal", portalURL},
		{"API reference", c.HTTP.LocalURL() + "/docs#" + key},
	} {
		if link.url != "" {
			fmt.Fprintf(&b, "  %-16s %s\n", link.title, link.url)
		}
	}
	b.WriteString("\n")

	b.WriteString(describeChannels(c))
	dir, err := filepath.Abs(c.DataDir)
	if err != nil {
		dir = c.DataDir
	}
	fmt.Fprintf(&b, "Data is stored in %s. Press Ctrl-C to stop.\n\n", dir)

	fmt.Fprint(terminal.out, b.String())
	return nil
}

// prepareDevExamples starts the built-in receiver, and returns a link to its account's portal.
func prepareDevExamples(
	ctx context.Context, terminal *devTerminal, c config.Config, key string,
) (portalURL string, err error) {
	transport := &http.Transport{DisableKeepAlives: true}
	if c.HTTP.TLSCertFile != "" {
		if transport.TLSClientConfig, err = pinnedTLSConfig(c.HTTP.TLSCertFile); err != nil {
			return "", fmt.Errorf("read server certificate: %w", err)
		}
	}
	api, err := client.New(client.Config{
		URL: c.HTTP.LocalURL(), Key: key, Transport: transport, MaxAttempts: 2,
	})
	if err != nil {
		return "", err
	}
	if err := startDevReceiver(ctx, terminal, api); err != nil {
		return "", fmt.Errorf("add the built-in receiver as an endpoint: %w", err)
	}
	link, err := api.PortalLink(ctx, client.NewPortalLink{TTLSeconds: 24 * 60 * 60}) // the maximum
	if err != nil {
		return "", fmt.Errorf("create portal link: %w", err)
	}
	return link.URL, nil
}

func describeDevExamples(baseURL, key string) string {
	curl := func(eventType string) string {
		event := `{"channel":"webhook","type":"` + eventType + `","payload":{"order":1042}}`
		return fmt.Sprintf("  curl -sS -w '\\n' %s/v1/messages -H 'Authorization: Bearer %s' "+
			"-H 'Content-Type: application/json' -d '%s'\n\n", baseURL, key, event)
	}
	return "\nforebay is ready. From another terminal, send an event of any type. A built-in " +
		"receiver prints its webhook here:\n\n" + curl(helloEventType) +
		"Then send one that the receiver fails once, and watch the retry:\n\n" + curl(retryEventType)
}

// ensureDevAPIKey returns the API key saved in the given file, if that key is still active.
// Otherwise it creates a new key and saves the new key in the file. It also creates the development
// account if necessary.
func ensureDevAPIKey(ctx context.Context, c *admin.Client, file string) (string, error) {
	keys, err := admin.Call[admin.ListResponse[account.Key]](ctx, c, routeFor("key list", devAccount), nil)
	if problem.Is(err, problem.NotFound) {
		body := cluster.CreateAccountRequest{ID: devAccount, Plan: devPlan, Name: "Development"}
		_, err = admin.Call[any](ctx, c, routeFor("account create"), body)
	}
	if err != nil {
		return "", err
	}
	saved, _ := os.ReadFile(file) // the file does not exist on the first start
	isActiveSavedKey := func(k account.Key) bool {
		return k.IsActive(time.Now()) && strings.Contains(string(saved), k.ID)
	}
	if slices.ContainsFunc(keys.Data, isActiveSavedKey) {
		return strings.TrimSpace(string(saved)), nil
	}
	body := cluster.CreateKeyRequest{Label: "forebay serve --dev"}
	key, err := admin.Call[cluster.CreateKeyResponse](ctx, c, routeFor("key create", devAccount), body)
	if err != nil {
		return "", err
	}
	return key.Secret, writeSecretFile(file, key.Secret)
}

func writeSecretFile(file, text string) error {
	return disk.ReplaceFile(file, disk.OwnerOnlyPermissions, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, text)
		return err
	})
}
