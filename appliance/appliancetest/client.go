package appliancetest

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/monitor"
	"forebay/appliance/recovery"
	"forebay/appliance/reload"
	"forebay/httpapi/admin"
)

// Target is an appliance as a client sees it.
type Target struct {
	URL    string
	Key    string
	Client *http.Client
}

// answerTimeout is far beyond what any answer may take.
const answerTimeout = 60 * time.Second

// Reply is what messages and refusals have in common.
type Reply struct {
	ID     string `json:"id"`
	Status any    `json:"status"` // a word in a message, a number in a refusal
	Code   string `json:"code"`
}

// View is a message as its sender sees it.
type View struct {
	Status     string
	Final      bool
	Hold       string    `json:"hold_reason"`
	Next       time.Time `json:"next_attempt_at"`
	AcceptedAt time.Time `json:"accepted_at"`
	ProviderID string    `json:"provider_id"`
	Attempts   []struct {
		N       int
		Outcome string
	}
	Error struct {
		Code        string
		ChannelCode string `json:"channel_code"`
	}
}

func (n *Node) must(what string, err error) {
	n.tb.Helper()
	if err != nil {
		n.tb.Fatalf("%s: %v", what, err)
	}
}

// Ask sends a request to the public API, with pairs of headers and their values.
func (n *Node) Ask(method, path, body string, header ...string) (status int, text string) {
	n.tb.Helper()
	status, text, err := n.Target().ask(method, path, body, header...)
	n.must(method+" "+path, err)
	return status, text
}

// Look is Ask for a GET that must succeed. Like a client, it asks again after a 503: the store has
// only so long for an answer.
func (n *Node) Look(path string) (text string) {
	n.tb.Helper()
	var status int
	Eventually(n.tb, time.Minute, path+" is answered", func() bool {
		status, text = n.Ask(http.MethodGet, path, "")
		return status != http.StatusServiceUnavailable
	})
	if status != http.StatusOK {
		n.tb.Fatalf("GET %s: %d %s", path, status, text)
	}
	return text
}

func (t Target) ask(
	method, path, body string, header ...string,
) (status int, text string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), answerTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, t.URL+path, strings.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	req.Header.Set("Authorization", "Bearer "+t.Key)
	req.Header.Set("Content-Type", "application/json")
	for i := 0; i+1 < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := t.Client.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(answer), err
}

// Get asks the public API and decodes the answer into v.
func (t Target) Get(path string, v any) (status int, err error) {
	status, text, err := t.ask(http.MethodGet, path, "")
	if err != nil {
		return 0, err
	}
	return status, json.Unmarshal([]byte(text), v)
}

// AddEndpoint gives the account an endpoint that gets all events.
func (t Target) AddEndpoint(address string) error {
	status, text, err := t.ask(http.MethodPost, "/v1/endpoints", `{"url":"`+address+`"}`)
	if err == nil && status != http.StatusCreated {
		err = fmt.Errorf("add an endpoint: %d %s", status, text)
	}
	return err
}

func (n *Node) reply(method, path, body string, header ...string) (status int, r Reply) {
	n.tb.Helper()
	status, text := n.Ask(method, path, body, header...)
	if err := json.Unmarshal([]byte(text), &r); err != nil {
		n.tb.Fatalf("%s %s: %d %q: %v", method, path, status, text, err)
	}
	return status, r
}

// Submit sends a message as it is written.
func (n *Node) Submit(body string, header ...string) (status int, r Reply) {
	n.tb.Helper()
	return n.reply(http.MethodPost, "/v1/messages", body, header...)
}

// Get asks the public API.
func (n *Node) Get(path string) (status int, r Reply) {
	n.tb.Helper()
	return n.reply(http.MethodGet, path, "")
}

// Post sends a message that must be accepted, and returns its id.
func (n *Node) Post(fields map[string]any) (id string) {
	n.tb.Helper()
	body, err := json.Marshal(fields)
	n.must("encode", err)
	status, r := n.Submit(string(body))
	if status != http.StatusAccepted {
		n.tb.Fatalf("submit %s: %d %+v", body, status, r)
	}
	return r.ID
}

// Show gets a message, as a client does: again if the appliance has just started and has not
// reached its store yet.
func (n *Node) Show(id string) (v View) {
	n.tb.Helper()
	Eventually(n.tb, time.Minute, id+" can be looked up", func() bool {
		status, text := n.Ask(http.MethodGet, "/v1/messages/"+id, "")
		if status == http.StatusServiceUnavailable {
			return false
		}
		n.must("read "+text, json.Unmarshal([]byte(text), &v))
		return true
	})
	return v
}

// AwaitStatus waits until a message has that status.
func (n *Node) AwaitStatus(id, want string) (v View) {
	n.tb.Helper()
	Eventually(n.tb, time.Minute, id+" is "+want, func() bool {
		v = n.Show(id)
		return v.Status == want
	})
	return v
}

// BackUp writes a backup into a file.
func (n *Node) BackUp(path string) {
	n.tb.Helper()
	f, err := os.Create(path)
	n.must("make a file", err)
	defer f.Close()
	_, err = n.Admin.Backup(context.Background(), f)
	n.must("back up", err)
}

// Scrape is what Prometheus sees.
func (n *Node) Scrape() string {
	n.tb.Helper()
	resp, err := n.Client.Get(n.OpsURL + "/metrics")
	n.must("scrape", err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	n.must("scrape", err)
	return string(text)
}

// Metric is the sum of the series that begin so.
func (n *Node) Metric(prefix string) (sum float64) {
	n.tb.Helper()
	for line := range strings.Lines(n.Scrape()) {
		if strings.HasPrefix(line, prefix) {
			var v float64
			_, err := fmt.Sscan(line[strings.LastIndexByte(line, ' ')+1:], &v)
			n.must("read "+line, err)
			sum += v
		}
	}
	return sum
}

// ReloadConfig has the node take up what its configuration file says now.
func (n *Node) ReloadConfig() reload.Result {
	n.tb.Helper()
	r, err := n.Admin.ReloadConfig(context.Background())
	n.must("reload", err)
	return r
}

// RunningConfig is the configuration that the node runs with.
func (n *Node) RunningConfig() config.Status {
	n.tb.Helper()
	c, err := admin.QuickCall[config.Status](context.Background(), n.Admin.Client, "GET /config")
	n.must("show the configuration", err)
	return c
}

// Try sends a message, from any goroutine; empty means it was not acknowledged.
func (t Target) Try(fields map[string]any) (id string) { return t.try(http.StatusAccepted, fields) }

// TryStored sends a message and waits until the store has it; empty means nobody knows.
func (t Target) TryStored(fields map[string]any) (id string) {
	return t.try(http.StatusCreated, fields, "Prefer", "wait=30")
}

func (t Target) try(want int, fields map[string]any, header ...string) string {
	body, err := json.Marshal(fields)
	if err != nil {
		return ""
	}
	status, text, err := t.ask(http.MethodPost, "/v1/messages", string(body), header...)
	var r Reply
	if err != nil || status != want || json.Unmarshal([]byte(text), &r) != nil {
		return ""
	}
	return r.ID
}

// Keys are the names of settings.
func Keys(list []config.Change) []string {
	names := []string{}
	for _, k := range list {
		names = append(names, k.Key)
	}
	return names
}

// Operator is the admin API of an appliance.
type Operator interface {
	Audit(context.Context, time.Time) (recovery.Verification, error)
	Status(context.Context) (monitor.Status, error)
}

// AwaitDrained waits until the log is empty: the store has everything.
func AwaitDrained(tb testing.TB, c Operator) {
	tb.Helper()
	Eventually(tb, time.Minute, "the log is empty", func() bool {
		s, err := c.Status(context.Background())
		if err != nil {
			return false
		}
		waiting := uint64(0)
		for _, n := range s.WAL.Backlog {
			waiting += n
		}
		return waiting == 0
	})
}

// CheckAudit asks the appliance to prove itself. All has been drained.
func CheckAudit(tb testing.TB, c Operator) {
	tb.Helper()
	a, err := c.Audit(context.Background(), time.Time{})
	if err != nil {
		tb.Fatalf("audit: %v", err)
	}
	if a.Missing != 0 || a.Pending != 0 || a.Accepted != a.Stored || a.Final != a.Stored {
		tb.Fatalf("audit: %+v", a)
	}
}
