package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/wal/disk"
	"forebay/wal/message"
)

// pageURL returns the address of the status page, with a session of whoever follows it. It is empty
// if there is no page.
func pageURL(ctx context.Context, c config.Config) (string, error) {
	if c.HTTP.OpsListen == "" {
		return "", nil
	}
	page := "http://" + reachable(c.HTTP.OpsListen)
	token, err := os.ReadFile(c.HTTP.AdminTokenFile)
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

// channelsText says of each channel whether its messages really leave this machine.
func channelsText(c config.Config) string {
	accepted := c.EnabledChannels()
	c.Channels.Catch = false
	sent := c.EnabledChannels()
	var b strings.Builder
	b.WriteString("What becomes of messages:\n\n")
	for _, channel := range message.Channels {
		fate := "refused: the channel is off"
		switch {
		case channel == message.ChannelArchive:
			fate = "kept here"
		case slices.Contains(sent, channel):
			fate = "really sent"
		case slices.Contains(accepted, channel):
			fate = "NOT sent, only shown as delivered; to send, see packaging/doc/delivery.md"
		}
		fmt.Fprintf(&b, "  %-9s %s\n", channel, fate)
	}
	return b.String() + "\n"
}

const devDir = "data" // of `forebay serve --dev`

const (
	devAccount = "dev"
	devTier    = "development"
)

func loadDev(environ []string) (config.Config, config.Sources, error) {
	c, sources, err := config.LoadDev(devDir, environ)
	if err == nil {
		err = devToken(&c)
	}
	return c, sources, config.JoinProblems(err, c.ReadSecrets(sources))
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

func writePrivate(file, text string) error {
	return disk.ReplaceFile(file, disk.Private, func(w io.Writer) error {
		_, err := fmt.Fprintln(w, text)
		return err
	})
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
