package acceptance

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/google/go-cmp/cmp"

	"forebay/appliance/config"
	"forebay/appliance/internal/transfer"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
)

// Cell is a node with helpers for moving accounts.
type Cell struct {
	*appliancetest.Node
	T *testing.T
}

// StartCell starts a node with an encryption key of its own and the provider "email".
func StartCell(t *testing.T, options ...appliancetest.Option) Cell {
	options = append(options, appliancetest.WithWebhooks, func(c *config.Config) {
		c.Encryption.KeyFiles = []string{NewKeyFile(t)}
		e := &c.Channels.Email
		e.Enabled, e.Host, e.From = true, "relay.example", "shop@example.org"
	})
	return Cell{appliancetest.Start(t, options...), t}
}

func (c Cell) Call(request string, body any) map[string]any {
	c.T.Helper()
	response, err := admin.Call[map[string]any](c.T.Context(), c.Admin.Client, request, body)
	must(c.T, request, err)
	return response
}

func (c Cell) Export(names ...string) *transfer.File {
	c.T.Helper()
	request := transfer.ExportRequest{Accounts: names, Decrypt: true}
	f, err := admin.Call[*transfer.File](c.T.Context(), c.Admin.Client, "POST /account-exports", request)
	must(c.T, "export", err)
	return f
}

func (c Cell) tryImport(query string, file any) (transfer.Report, error) {
	return admin.Call[transfer.Report](c.T.Context(), c.Admin.Client, "POST /account-imports"+query, file)
}

// MustImport imports a file. Each of the reported differences must contain one of the given texts.
func (c Cell) MustImport(query string, file any, wantDifferences ...string) transfer.Report {
	c.T.Helper()
	report, err := c.tryImport(query, file)
	must(c.T, "import", err)
	ok := len(report.Differences) == len(wantDifferences)
	for _, want := range wantDifferences {
		ok = ok && strings.Contains(fmt.Sprint(report.Differences), want)
	}
	if !ok {
		c.T.Errorf("got the differences %q, want %q", report.Differences, wantDifferences)
	}
	return report
}

// CheckRejected checks that an import fails with the given text and changes nothing.
func (c Cell) CheckRejected(file any, want string) {
	c.T.Helper()
	before := c.Export()
	if _, err := c.tryImport("", file); err == nil || !strings.Contains(err.Error(), want) {
		c.T.Errorf("got %v, want an error with %q", err, want)
	}
	CheckSameExport(c.T, before, c.Export())
}

func (c Cell) CheckKey(key string, want int) {
	c.T.Helper()
	target := c.Target()
	target.APIKey = key
	if got, _ := target.Get("/v1/endpoints", new(any)); got != want {
		c.T.Errorf("key %.20s: got status %d, want %d", key, got, want)
	}
}

func (c Cell) CheckConflictCount(want int) {
	c.T.Helper()
	time.Sleep(5 * time.Second) // a starting node compares its state with the access journal
	if got := c.Call("GET /conflicts", nil)["data"].([]any); len(got) != want {
		c.T.Errorf("got the conflicts %v, want %d", got, want)
	}
}

func CheckSameExport(t *testing.T, want, got *transfer.File) {
	t.Helper()
	got.ExportedAt, got.ClusterID, got.MayBeStale = want.ExportedAt, want.ClusterID, want.MayBeStale
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the exports differ (-want +got):\n%s", diff)
	}
}

// ExampleExport returns the committed example of a version, with pairs of texts replaced.
func ExampleExport(t *testing.T, version int, oldAndNew ...string) jsontext.Value {
	path := fmt.Sprintf("../../../internal/transfer/testdata/version%d.json", version)
	data, err := os.ReadFile(path)
	must(t, "read the example", err)
	return jsontext.Value(strings.NewReplacer(oldAndNew...).Replace(string(data)))
}

const ExampleDifference = "imported but paused" // the example has an outdated endpoint

var (
	ExampleAPIKey = "fb_live_activekey222_" + strings.Repeat("b", 52)
	OrderEvent    = map[string]any{"channel": "webhook", "type": "order.paid", "payload": "p"}
)
