package httpapi

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
)

// TestAllowIsTrue: what Allow lists, to OPTIONS and with 405, is what does not meet
// 405.
func TestAllowIsTrue(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		const id = "01a22756-6129-7000-8000-68e15f35627a"
		all := []string{http.MethodGet, http.MethodHead, http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete, "PURGE"}
		for path, want := range map[string]string{
			"/v1/messages":                   "GET, HEAD, OPTIONS, POST",
			"/v1/messages/" + id:             "GET, HEAD, OPTIONS", // names and ids share a place
			"/v1/messages/batch":             "OPTIONS, POST",
			"/v1/messages/cancel":            "OPTIONS, POST",
			"/v1/messages/" + id + "/cancel": "OPTIONS, POST",
			"/v1/stream":                     "GET, HEAD, OPTIONS",
			"/hooks/whatsapp":                "GET, HEAD, OPTIONS, POST",
			"/v1/messages/" + id + "/other":  "",
			"/v1/messages/":                  "",
			"/v1/messages/" + id + "/":       "",
			"/v1":                            "",
		} {
			options := w.do(http.MethodOptions, path, "")
			if got := options.Header().Get("Allow"); got != want || (options.Code == 204) != (want != "") {
				t.Errorf("OPTIONS %s: got %d and %q, want %q", path, options.Code, got, want)
			}
			for _, method := range all {
				// A suspended account, so that nothing is done, or waited for.
				got := w.do(method, path, "", "Authorization", "Bearer "+suspendedKey)
				switch allowed := slices.Contains(strings.Split(want, ", "), method); {
				case want == "":
					if got.Code != 404 || got.Header().Get("Allow") != "" {
						t.Errorf("%s %s: got %d and %q, want 404", method, path, got.Code, got.Header().Get("Allow"))
					}
				case allowed != (got.Code != 405), !allowed && got.Header().Get("Allow") != want:
					t.Errorf("%s %s: got %d and %q, want 405 %v and %q", method, path, got.Code, got.Header().Get("Allow"), !allowed, want)
				}
			}
		}
		if got := w.do(http.MethodOptions, "*", "").Header().Get("Allow"); got != "DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT" {
			t.Errorf("OPTIONS *: got %q", got)
		}
	})
}

// TestBothWaysFindTheSameHandler: for each method and path, the event loop gives the answer that
// net/http gives. The paths are those of all routes, and some that lead nowhere.
func TestBothWaysFindTheSameHandler(t *testing.T) {
	t.Parallel()
	fast, slow := newWorld(t), newWorld(t, func(c *Config) { c.NoEventLoop = true })
	addresses := [2]string{fast.serve(t), slow.serve(t)}
	const id = "01a22756-6129-7000-8000-68e15f35627a"
	paths := []string{"/", "*", "/v1", "//v1/messages", "/V1/messages", "/v1/messages/batch/cancel", "/v1/messages/" + strings.ToUpper(id)}
	for _, rt := range fast.routes() {
		path := strings.ReplaceAll(openAPIPath(rt.path), "{id}", id)
		paths = append(paths, path, path+"/", path+"?", path+"?x=1", strings.ReplaceAll(path, "s", "%73"))
	}
	slices.Sort(paths)
	for _, path := range slices.Compact(paths) {
		for _, method := range []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PURGE"} {
			var answers [2]string
			for i, address := range addresses {
				answers[i] = askOnce(t, address, method, path)
			}
			if answers[0] != answers[1] {
				t.Errorf("%s %s\nhere:     %s\nnet/http: %s", method, path, answers[0], answers[1])
			}
		}
	}
}

// TestFindingASubmissionAllocatesNothing, as this is done for nearly every request.
func TestFindingASubmissionAllocatesNothing(t *testing.T) {
	w := newWorld(t)
	find := newRouter(w.routes(), w.API.routeHandler)
	if n := testing.AllocsPerRun(100, func() {
		if handle, _ := find.lookupFastPath(http.MethodPost, "/v1/messages"); handle == nil {
			t.Error("the event loop does not serve submissions")
		}
	}); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

// askOnce sends a request without a body on a connection of its own: after one that isn't plain,
// net/http has the connection.
func askOnce(t *testing.T, address, method, path string) string {
	t.Helper()
	conn := dial(t, address)
	defer conn.Close()
	length := ""
	if method == http.MethodPost {
		length = "Content-Length: 0\r\n"
	}
	// The account is suspended, so that nothing is done, or waited for.
	_, _ = fmt.Fprintf(conn, "%s %s HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\n%s\r\n", method, path, suspendedKey, length)
	resp, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: method})
	if err != nil {
		t.Fatalf("%s %s: %v", method, path, err)
	}
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatalf("%s %s: %v", method, path, err)
	}
	return plainly(resp, body)
}
