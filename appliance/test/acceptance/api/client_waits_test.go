package api

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"testing"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/client"
)

// A batch of the largest messages uses up the rate limit window of each built-in plan. The Go client
// must outlast that. The other two cannot run on virtual time, so their limits are compared with
// the longest wait that the node has asked for.
func TestClientsWaitAsLongAsBuiltInPlansAsk(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for name, plan := range appliancetest.DefaultConfig(t.TempDir()).RateLimiting.Plans {
		if name == "development" { // has no practical limits
			continue
		}
		for _, priority := range []client.Priority{client.PriorityNormal, client.PriorityLow} {
			t.Run(name+"/"+string(priority), func(t *testing.T) {
				acceptance.RunOnVirtualTime(t, func(t *testing.T) {
					m, tokens := largestMessage(plan.Burst)
					m.Priority = priority
					batch := slices.Repeat([]client.Submission{m}, plan.RequestsPerMinute/tokens+2)

					longest := sendThrottledBatch(t, name, batch)
					t.Logf("the longest wait for %d tokens is %d s", tokens, longest)
					if longest == 0 {
						t.Error("the batch has reached no limit")
					}

					for _, file := range []string{"python/forebay/_transport.py", "typescript/src/index.ts"} {
						if limit := readMaxRetryAfter(t, file); longest > limit {
							t.Errorf("the node asks for %d s, but %s waits at most %d s", longest, file, limit)
						}
					}
				})
			})
		}
	}
}

// largestMessage returns a message that takes as many rate limit tokens as a plan with the burst
// allows, and the number of those tokens.
func largestMessage(burst int) (m client.Submission, tokens int) {
	const maxRecipients = 50 // of one email
	tokens = min(burst, 2*maxRecipients)
	var to client.Recipients
	for i := range tokens / 2 {
		to = append(to, fmt.Sprintf("user-%d@example.org", i))
	}

	return client.Submission{
		Channel: client.ChannelEmail, To: to, Subject: "a", Body: "a", TTLSeconds: 3600,
		Fallback: client.Fallback{Channel: "email", To: to, Subject: "b", Body: "b"},
	}, tokens
}

// sendThrottledBatch sends a batch that must be accepted, for a new account on the plan. It returns
// the longest wait that the node has asked for, in seconds.
func sendThrottledBatch(t *testing.T, plan string, batch []client.Submission) int {
	n := appliancetest.Start(t, func(c *config.Config) { c.Channels.CaptureOnly = true })
	recorder := &retryAfterRecorder{next: n.Client.Transport}
	key := appliancetest.EnsureAccount(t, n.Admin, "shop", plan)
	c, err := client.New(client.Config{URL: n.URL, Key: key, Transport: recorder})
	must(t, "create the client", err)

	results, err := c.SendBatch(t.Context(), batch)
	if err != nil {
		t.Errorf("the Go client gave up after %d of %d messages: %v", len(results), len(batch), err)
	}
	for _, result := range results {
		must(t, "submit a message", result.Err())
	}
	return recorder.longestSeconds
}

// retryAfterRecorder notes the longest wait in any problem or batch line.
type retryAfterRecorder struct {
	next           http.RoundTripper
	longestSeconds int
}

func (r *retryAfterRecorder) RoundTrip(req *http.Request) (*http.Response, error) {
	response, err := r.next.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, err
	}

	for _, match := range regexp.MustCompile(`"retry_after_seconds":(\d+)`).FindAllSubmatch(body, -1) {
		seconds, _ := strconv.Atoi(string(match[1]))
		r.longestSeconds = max(r.longestSeconds, seconds)
	}
	response.Body = io.NopCloser(bytes.NewReader(body))
	return response, nil
}

// readMaxRetryAfter returns the longest wait of a client in packaging/clients, in seconds.
func readMaxRetryAfter(t *testing.T, file string) int {
	source, err := os.ReadFile("../../../../packaging/clients/" + file)
	must(t, "read the client", err)
	match := regexp.MustCompile(`MAX_RETRY_AFTER_SECONDS = (\d+)`).FindSubmatch(source)
	if match == nil {
		t.Fatalf("%s does not set MAX_RETRY_AFTER_SECONDS", file)
	}
	seconds, err := strconv.Atoi(string(match[1]))
	must(t, "parse the limit", err)
	return seconds
}
