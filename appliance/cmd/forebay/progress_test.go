package main

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/httpapi/admin"
)

func TestBulkCommandsShowProgressOnStandardError(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", r.Header.Get("Accept"))
		fmt.Fprintln(w, `{"progress":{"action":"canceled","count":500}}`)
		fmt.Fprintln(w, `{"result":{"canceled":600}}`)
	}))
	defer server.Close()
	got := runCommand(t, t.TempDir(), nil, "--server", server.URL, "account", "cancel", "acme")
	if want := (commandResult{"canceled  600\n", "500 messages canceled so far\n", 0}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestExportShowsProgressOncePerInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stderr strings.Builder
		w := &exportWriter{out: io.Discard, progress: newProgressPrinter(&stderr)}
		for range 5 {
			time.Sleep(admin.ProgressInterval / 2)
			fmt.Fprint(w, "{}\n{}\n")
		}
		const want = "4 messages exported so far\n8 messages exported so far\n"
		if stderr.String() != want {
			t.Errorf("got %q, want %q", stderr.String(), want)
		}
	})
}
