package admin

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/httpapi/problem"
)

// handlerTransport serves a client's requests in the calling goroutine.
type handlerTransport struct{ handler http.Handler }

func (h handlerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	h.handler.ServeHTTP(w, r.WithContext(WithActor(r.Context(), "uid=0(root)")))
	return w.Result(), nil
}

func TestClientReceivesProgressAndThenOutcome(t *testing.T) {
	for name, test := range map[string]struct {
		steps         int // each takes half of ProgressInterval
		wantsProgress bool
		result        any
		err           error
		wantCounts    []int
	}{
		"result":        {steps: 5, wantsProgress: true, result: "done", wantCounts: []int{2, 4}},
		"no body":       {steps: 2, wantsProgress: true, wantCounts: []int{2}},
		"problem":       {steps: 2, wantsProgress: true, err: errWithSecret, wantCounts: []int{2}},
		"ends soon":     {steps: 1, wantsProgress: true, result: "done"},
		"not requested": {steps: 5, result: "done"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				handle := func(req *Request) (any, error) {
					for step := range test.steps {
						time.Sleep(ProgressInterval / 2)
						req.ReportProgress(Progress{Action: "erased", Count: step + 1})
					}
					return test.result, test.err
				}
				f := newFixture(t, func(f *fixture) {
					f.cfg.Operations = append(f.cfg.Operations,
						Operation{Route: "POST /slow", Summary: "wait", MinRole: RoleAdmin, Handle: handle})
				})
				c := NewSocketClient("unused")
				c.http.Transport = handlerTransport{f.SocketHandler()}
				var counts []int
				if test.wantsProgress {
					c.OnProgress = func(p Progress) { counts = append(counts, p.Count) }
				}
				result, err := Call[any](t.Context(), c, "POST /slow", nil)
				if result != test.result || !slices.Equal(counts, test.wantCounts) {
					t.Errorf("got %v after %v, want %v after %v", result, counts, test.result,
						test.wantCounts)
				}
				isGenericProblem := problem.Is(err, problem.Unavailable) &&
					!strings.Contains(err.Error(), "hunter2")
				if test.err == nil && err != nil || test.err != nil && !isGenericProblem {
					t.Errorf("got error %v for the handler's error %v", err, test.err)
				}
			})
		})
	}
}

func TestProgressWithoutOutcomeIsAnError(t *testing.T) {
	body := strings.NewReader(`{"progress":{"action":"erased","count":1}}` + "\n")
	if _, err := readProgressLines(body, func(Progress) {}); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("got %v, want io.ErrUnexpectedEOF", err)
	}
}
