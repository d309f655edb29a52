package httpapi

import (
	"net/http"
	"strings"
	"testing"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// TestHighestPriority: what is above the plan's is refused, and says what is allowed.
func TestHighestPriority(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		for highest, want := range map[message.Priority]map[string]int{
			message.Critical: {"critical": 202, "low": 202, "": 202}, message.High: {"critical": 403, "high": 202, "": 202}, message.Low: {"normal": 403, "low": 202, "": 202}} {
			w := newWorld(t, func(c *Config) { c.Keys = upTo{highest: highest} })
			for priority, status := range want {
				text := `{"channel":"archive","body":"x","priority":"` + priority + `"}`
				if priority == "" {
					text = hello
				}
				rec := w.do(http.MethodPost, "/v1/messages", text)
				if rec.Code != status {
					t.Errorf("%q where %v is the highest: got %d, want %d", priority, highest, rec.Code, status)
				}
				if status == http.StatusForbidden {
					checkProblem(t, rec, string(problem.Forbidden))
					if want := `"pointer":"#/priority","detail":"must be ` + highest.String() + ` or lower"`; !strings.Contains(rec.Body.String(), want) {
						t.Errorf("got %s, want %s", rec.Body, want)
					}
				}
			}
		}
	})
}

// upTo has keys of a plan with a highest priority.
type upTo struct {
	memoryKeys
	highest message.Priority
}

func (k upTo) Authenticate(key string, name message.AccountName) (Principal, error) {
	p, err := k.memoryKeys.Authenticate(key, name)
	p.Plan.HighestPriority = k.highest.String()
	return p, err
}
