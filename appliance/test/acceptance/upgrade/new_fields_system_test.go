//go:build system

package upgrade

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

const (
	finalizeCommand = "`forebay upgrade finalize`"
	newField        = `"next_field":"value"`
	oldMessage      = `{"channel":"archive","body":"b"}`
	newMessage      = `{"channel":"archive","body":"b",` + newField + `}`
)

// TestNewFieldsNeedFinalization tries each way to set a field of the next release too early.
func TestNewFieldsNeedFinalization(t *testing.T) {
	t.Parallel()
	older, newer := currentSource(t), nextRelease(t)
	for name, test := range map[string]struct {
		size      int
		clientRef string // triggers a bug of the simulated release
	}{
		"cluster":           {3, "set-in-state"},
		"embedded":          {1, "set-in-state"},
		"embedded callback": {1, "set-in-callback"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := startCluster(t, older, test.size)
			c.replaceAll(newer)
			c.checkRequestsNeedFinalization()

			n := c.nodes[0]
			client := n.clientFor("faulty", "test")
			id := client.MustSubmit(map[string]any{"channel": "archive", "body": "b",
				"client_ref":   test.clientRef,
				"callback_url": appliancetest.NewWebhookReceiver(t).URL})
			appliancetest.Eventually(t, timeout, "the store refuses the message", func() bool {
				if client.GetMessage(id).Status == "stored" {
					t.Fatal("a new field was stored before the finalization")
				}
				return strings.Contains(n.LogTail(), id+": the data needs a newer format version")
			})

			c.change("upgrade", "finalize", "--yes")
			c.waitForFormat(newer.Formats.Newest)
			client.WaitForStatus(id, "stored")
			if test.clientRef == "set-in-state" {
				wantText(t, client.MustGet("/v1/messages/"+id), `"next_state":"set-in-state"`)
			}
			c.useNewFields()
		})
	}
}

func TestFinalizingShowsWarningsBeforeItChangesAnything(t *testing.T) {
	t.Parallel()
	const warning = "allows every address"
	c := startCluster(t, currentSource(t), 1)
	n := c.nodes[0]
	n.SetEnv("FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[0.0.0.0/0]")
	c.replaceAll(nextRelease(t))
	_, err := n.callAdmin("POST /upgrade/finalize", "{}")
	wantText(t, fmt.Sprint(err), string(problem.ConfirmationRequired), warning)
	response, err := n.callAdmin("POST /upgrade/finalize?confirm=true", "{}")
	must(t, "finalize", err)
	wantText(t, response, warning)
}

func TestNewInstallationStartsAtNewestFormat(t *testing.T) {
	t.Parallel()
	b := nextRelease(t)
	for name, size := range deploymentSizes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := startCluster(t, b, size)
			c.useNewFields()
			c.waitForFormat(b.Formats.Newest)
			c.waitForSchema(fmt.Sprint(
				"(SELECT max(format_version) FROM schema_version) = ", b.Formats.Newest))
		})
	}
}

// checkRequestsNeedFinalization checks that both APIs refuse the new fields, and say what to do.
func (c *cluster) checkRequestsNeedFinalization() {
	t, n := c.t, c.nodes[0]
	t.Helper()
	const quota = 10
	c.change("plan", "set", "small", "--per-month", fmt.Sprint(quota),
		"--requests-per-minute", "100000", "--burst", "10000", "--concurrent", "100")
	client := n.clientFor("early", "small")
	submitBatch := func(lines string) (results string) {
		_, results = client.Request(http.MethodPost, "/v1/messages/batch", lines,
			"Content-Type", "application/x-ndjson")
		return results
	}
	for range quota + 1 { // a refused message must not count
		_, text := client.Request(http.MethodPost, "/v1/messages", newMessage)
		wantText(t, text, `"status":403`, finalizeCommand)
		wantText(t, submitBatch(newMessage), `"status":403`, finalizeCommand)
	}
	wantText(t, submitBatch(newMessage+"\n"+oldMessage), finalizeCommand, `{"index":1,"id"`)

	_, err := n.setNewAccountField("early")
	wantText(t, fmt.Sprint(err), string(problem.Forbidden), finalizeCommand)

	n.mustRun("account", "create", "exported", "--plan", "small")
	file, err := n.callAdmin("POST /account-exports", `{"accounts":["exported"]}`)
	must(t, "export an account", err)
	file = strings.NewReplacer(`"exported"`, `"imported"`, `"plan":`, newField+`,"plan":`).
		Replace(file)
	_, err = n.callAdmin("POST /account-imports?dry_run=true", file)
	wantText(t, fmt.Sprint(err), finalizeCommand)
}

// useNewFields sets the new fields through each node, and reads them back.
func (c *cluster) useNewFields() {
	c.t.Helper()
	for _, n := range c.nodes {
		client := n.clientFor("new-fields", "test")
		id := client.MustSubmit(
			map[string]any{"channel": "archive", "body": "b", "next_field": "value"})
		client.WaitForStatus(id, "stored")
		wantText(c.t, client.MustGet("/v1/messages/"+id), newField)
		account, err := n.setNewAccountField("new-fields")
		must(c.t, "set the new field of an account", err)
		wantText(c.t, account, `"next_release_field"`)
	}
}

func (n *node) clientFor(account, plan string) *appliancetest.Node {
	n.t.Helper()
	client := n.AsNode()
	client.APIKey = appliancetest.EnsureAccount(n.t, n.admin, account, plan)
	return client
}

func (n *node) setNewAccountField(account string) (response string, _ error) {
	return n.callAdmin("PATCH /accounts/"+account, `{"next_release_command":"value"}`)
}

func (n *node) callAdmin(route, body string) (response string, _ error) {
	v, err := admin.Call[jsontext.Value](n.t.Context(), n.admin.Client, route, jsontext.Value(body))
	return string(v), err
}

func wantText(t *testing.T, got string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(got, part) {
			t.Fatalf("%s is missing from: %s", part, got)
		}
	}
}
