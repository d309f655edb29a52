package httpapi

import (
	"net/http"
	"strings"
	"testing"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// A message is rejected if its priority is higher than the account's plan allows. The error
// response names the highest allowed priority.
func TestPriorityAbovePlanMaximumIsRejected(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		for maxPriority, want := range map[message.Priority]map[string]int{
			message.Critical: {"critical": 202, "low": 202, "": 202},
			message.High:     {"critical": 403, "high": 202, "": 202},
			message.Low:      {"normal": 403, "low": 202, "": 202}} {
			f := newFixture(t, func(c *Config) { c.Keys = priorityCappedKeyService{maxPriority: maxPriority} })
			for priority, status := range want {
				text := `{"channel":"archive","body":"x","priority":"` + priority + `"}`
				if priority == "" {
					text = validMessage
				}
				rec := f.do(http.MethodPost, "/v1/messages", text)
				if rec.Code != status {
					t.Errorf("priority %q with maximum %v: got %d, want %d", priority, maxPriority, rec.Code, status)
				}
				if status == http.StatusForbidden {
					checkProblem(t, rec, string(problem.Forbidden))
					if want := `"pointer":"#/priority","detail":"must be ` + maxPriority.String() +
						` or lower"`; !strings.Contains(rec.Body.String(), want) {
						t.Errorf("got %s, want %s", rec.Body, want)
					}
				}
			}
		}
	})
}

// priorityCappedKeyService is a KeyService whose accounts have a plan with the given maximum
// priority.
type priorityCappedKeyService struct {
	fakeKeyService
	maxPriority message.Priority
}

func (k priorityCappedKeyService) Authenticate(key string, name message.AccountName) (Principal, error) {
	p, err := k.fakeKeyService.Authenticate(key, name)
	p.Plan.HighestPriority = k.maxPriority.String()
	return p, err
}
