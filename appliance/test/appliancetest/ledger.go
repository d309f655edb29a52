package appliancetest

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"forebay/wal/message"
)

// Submission is one message to send on the archive channel.
type Submission struct {
	ClientRef      string // client_ref; must be unique within a SubmissionLedger
	Priority       message.Priority
	Body           string
	IdempotencyKey string // value of the Idempotency-Key header; empty omits the header
	WaitSeconds    int    // value for the "Prefer: wait" header; 0 omits the header
}

// SubmitResult is the response to a submission, or the error that prevented a response.
type SubmitResult struct {
	StatusCode        int    // 0 means that there was no response; see Err
	ID                string // ID of the message, if it was accepted
	MessageStatus     string // status of the message, if it was accepted
	ProblemCode       string
	RetryAfter        string
	PreferenceApplied string // the value of the response header Preference-Applied
	Replayed          bool
	Unreplicated      bool // the response had the header "Forebay-Replicas: 1"
	BodyTruncated     bool // the response body was cut off or is not valid JSON
	Err               error
	Latency           time.Duration
}

// SubmissionLedger records the messages that were submitted and the responses to them, so that a
// test can compare both with the final contents of the store. It is safe for concurrent use.
type SubmissionLedger struct {
	mu                      sync.Mutex
	fingerprintsByClientRef map[string]messageFingerprint
	ackedClientRefsByID     map[string]string // message ID to client_ref
	// Submissions whose outcome is unknown, keyed by client_ref.
	unresolvedSubmissionsByClientRef map[string]Submission
	rejectedClientRefs               map[string]bool // client_refs for which every submission was rejected
	outcomeCounts                    map[string]int  // number of responses by HTTP status and problem code
	maxLatency                       time.Duration
	contractViolations               []string // API contract violations that are evident from a response alone
}

type messageFingerprint struct {
	bodyHash [sha256.Size]byte
	priority message.Priority
}

// NewSubmissionLedger returns an empty ledger.
func NewSubmissionLedger() *SubmissionLedger {
	return &SubmissionLedger{
		fingerprintsByClientRef: map[string]messageFingerprint{}, ackedClientRefsByID: map[string]string{},
		unresolvedSubmissionsByClientRef: map[string]Submission{}, rejectedClientRefs: map[string]bool{},
		outcomeCounts: map[string]int{},
	}
}

// Submit sends one message and records the result.
func (l *SubmissionLedger) Submit(t APITarget, s Submission) SubmitResult {
	l.mu.Lock()
	l.fingerprintsByClientRef[s.ClientRef] = messageFingerprint{sha256.Sum256([]byte(s.Body)), s.Priority}
	l.mu.Unlock()
	start := time.Now()
	result := postSubmission(t, s)
	result.Latency = time.Since(start)
	l.recordSubmission(s, result)
	return result
}

func (l *SubmissionLedger) recordSubmission(s Submission, result SubmitResult) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.outcomeCounts[submitOutcomeLabel(result)]++
	if result.StatusCode != 0 {
		l.maxLatency = max(l.maxLatency, result.Latency)
	}
	switch {
	case result.BodyTruncated:
		l.contractViolations = append(l.contractViolations, fmt.Sprintf("%s: truncated response: %v",
			s.ClientRef, result.Err))
	case result.StatusCode == http.StatusAccepted || result.StatusCode == http.StatusCreated:
		if _, err := message.ParseID(result.ID); err != nil {
			l.contractViolations = append(l.contractViolations,
				fmt.Sprintf("%s: accepted as %q: %v", s.ClientRef, result.ID, err))
		}
		if otherRef, ok := l.ackedClientRefsByID[result.ID]; ok && otherRef != s.ClientRef {
			l.contractViolations = append(l.contractViolations,
				fmt.Sprintf("%s and %s are both accepted as %s", s.ClientRef, otherRef, result.ID))
		}
		l.ackedClientRefsByID[result.ID] = s.ClientRef
		delete(l.rejectedClientRefs, s.ClientRef)
		delete(l.unresolvedSubmissionsByClientRef, s.ClientRef)
	case result.StatusCode == 0, result.ProblemCode == "unavailable":
		// Either there was no response, or the server reported a failed WAL write whose data may
		// have reached the disk anyway. In both cases the client cannot know whether the message
		// exists, so the client must retry.
		l.unresolvedSubmissionsByClientRef[s.ClientRef] = s
	case result.StatusCode >= 400:
		if _, isUnresolved := l.unresolvedSubmissionsByClientRef[s.ClientRef]; !isUnresolved {
			l.rejectedClientRefs[s.ClientRef] = true
		}
		if result.StatusCode == http.StatusServiceUnavailable && result.RetryAfter == "" {
			l.contractViolations = append(l.contractViolations, s.ClientRef+": 503 without Retry-After")
		}
	}
}

func submitOutcomeLabel(result SubmitResult) string {
	switch {
	case result.BodyTruncated:
		return "truncated"
	case result.StatusCode == 0:
		return "no response"
	case result.ProblemCode != "":
		return strconv.Itoa(result.StatusCode) + " " + result.ProblemCode
	}
	return strconv.Itoa(result.StatusCode)
}

func postSubmission(t APITarget, s Submission) (result SubmitResult) {
	header := http.Header{}
	if s.IdempotencyKey != "" {
		header.Set("Idempotency-Key", s.IdempotencyKey)
	}
	if s.WaitSeconds > 0 {
		header.Set("Prefer", "wait="+strconv.Itoa(s.WaitSeconds))
	}
	return t.Send("", map[string]any{
		"channel": "archive", "priority": s.Priority.String(), "client_ref": s.ClientRef, "body": s.Body,
	}, header)
}

// Send posts fields as JSON to the URL path "/v1/messages" + path.
func (t APITarget) Send(path string, fields map[string]any, header http.Header) (result SubmitResult) {
	ctx, cancel := context.WithTimeout(context.Background(), responseTimeout)
	defer cancel()
	body, err := json.Marshal(fields)
	if err != nil {
		return SubmitResult{Err: err}
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, t.URL+"/v1/messages"+path, bytes.NewReader(body))
	if err != nil {
		return SubmitResult{Err: err}
	}
	maps.Copy(req.Header, header)
	req.Header.Set("Authorization", "Bearer "+t.APIKey)
	req.Header.Set("Content-Type", "application/json")
	resp, err := t.Client.Do(req)
	if err != nil {
		return SubmitResult{Err: err}
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	var parsed struct{ ID, Status, Code any }
	if err == nil {
		err = json.Unmarshal(text, &parsed)
	}
	if err != nil {
		return SubmitResult{
			StatusCode: resp.StatusCode, BodyTruncated: true, Err: fmt.Errorf("%d %q: %w", resp.StatusCode, text, err),
		}
	}
	result = SubmitResult{StatusCode: resp.StatusCode, RetryAfter: resp.Header.Get("Retry-After"),
		PreferenceApplied: resp.Header.Get("Preference-Applied"),
		Replayed:          resp.Header.Get("Idempotent-Replayed") == "true",
		Unreplicated:      resp.Header.Get("Forebay-Replicas") == "1"}
	result.ID, _ = parsed.ID.(string)
	result.MessageStatus, _ = parsed.Status.(string)
	result.ProblemCode, _ = parsed.Code.(string)
	return result
}

// RunLoad sends messages on the given number of concurrent connections until ctx is done, and then
// waits for the requests in flight. Each connection sends one message at a time and pauses between
// messages. nextSubmission builds the nth message. The random source that it receives is
// deterministic for a given seed.
func (l *SubmissionLedger) RunLoad(
	ctx context.Context, t APITarget, connections int, pause time.Duration, seed uint64,
	nextSubmission func(n int, r *rand.Rand) Submission,
) {
	var workers sync.WaitGroup
	for w := range connections {
		workers.Go(func() {
			r := rand.New(rand.NewPCG(seed, uint64(w)))
			for n := w; ctx.Err() == nil; n += connections {
				wait := pause
				if result := l.Submit(t, nextSubmission(n, r)); result.StatusCode == 0 ||
					result.StatusCode == http.StatusServiceUnavailable {
					wait = max(wait, 3*time.Millisecond) // the node is down or full, so back off
				}
				select {
				case <-ctx.Done():
				case <-time.After(wait):
				}
			}
		})
	}
	workers.Wait()
}

// MixedSubmissions returns a generator of messages with random priorities and random bodies of up
// to maxSize characters. Every third message has an idempotency key. Each client_ref starts with
// prefix.
func MixedSubmissions(prefix string, maxSize int) func(n int, r *rand.Rand) Submission {
	return func(n int, r *rand.Rand) Submission {
		s := Submission{ClientRef: prefix + strconv.Itoa(n), Priority: message.Priority(r.IntN(message.NumPriorities)),
			Body: RandomText(r, 1+r.IntN(1+r.IntN(maxSize)))}
		if n%3 == 0 {
			s.IdempotencyKey = "key-" + s.ClientRef
		}
		return s
	}
}

// RandomText returns n random characters, some of them non-ASCII.
func RandomText(r *rand.Rand, n int) string {
	const alphabet = "etaoin shrdlu\n\"\\/<>&'%_0123456789äß€漢😀"
	letters := []rune(alphabet)
	var b strings.Builder
	for range max(n, 1) {
		b.WriteRune(letters[r.IntN(len(letters))])
	}
	return b.String()
}

// RetryUnknownOutcomes retries every submission that has an idempotency key and an unknown outcome,
// as a careful client would.
func (l *SubmissionLedger) RetryUnknownOutcomes(t APITarget) {
	l.mu.Lock()
	var retries []Submission
	for _, s := range l.unresolvedSubmissionsByClientRef {
		if s.IdempotencyKey != "" {
			retries = append(retries, s)
		}
	}
	l.mu.Unlock()
	for _, s := range retries {
		l.Submit(t, s)
	}
}

// AckedRefsByID returns the client_ref of each acknowledged message, keyed by message ID. The map
// is a copy.
func (l *SubmissionLedger) AckedRefsByID() map[string]string {
	l.mu.Lock()
	defer l.mu.Unlock()
	refsByID := make(map[string]string, len(l.ackedClientRefsByID))
	for id, ref := range l.ackedClientRefsByID {
		refsByID[id] = ref
	}
	return refsByID
}

// Summary formats the response counts and the maximum latency for the test log.
func (l *SubmissionLedger) Summary() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Sprintf("%d sent, %d acknowledged; responses %v; max latency %v",
		len(l.fingerprintsByClientRef), len(l.ackedClientRefsByID), l.outcomeCounts,
		l.maxLatency.Round(time.Millisecond))
}

// Count returns the number of submissions with the given outcome, such as "202", "503 draining",
// "no response" or "truncated".
func (l *SubmissionLedger) Count(outcome string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.outcomeCounts[outcome]
}

// OutcomeCounts returns a copy of the submission counts by outcome.
func (l *SubmissionLedger) OutcomeCounts() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	counts := make(map[string]int, len(l.outcomeCounts))
	for k, n := range l.outcomeCounts {
		counts[k] = n
	}
	return counts
}

// CheckRows checks the rows of the store against the ledger. Every acknowledged message must be
// stored exactly once and unmodified. No row may belong to a message that was rejected or never
// submitted.
func (l *SubmissionLedger) CheckRows(rows []Row) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	var violations violationList
	violations.add(l.contractViolations...)
	seenIDs, rowCountByRef := make(map[string]bool, len(rows)), make(map[string]int, len(rows))
	for _, row := range rows {
		if seenIDs[row.ID] {
			violations.add(row.ID + " is stored twice")
		}
		seenIDs[row.ID] = true
		sent, wasSubmitted := l.fingerprintsByClientRef[row.ClientRef]
		switch {
		case !wasSubmitted:
			violations.add(fmt.Sprintf("%s (%q) was never submitted", row.ID, row.ClientRef))
		case l.rejectedClientRefs[row.ClientRef]:
			violations.add(fmt.Sprintf("%s (%s) was rejected but is stored", row.ID, row.ClientRef))
		case sent.bodyHash != sha256.Sum256([]byte(row.Body)) || sent.priority.String() != row.Priority:
			violations.add(fmt.Sprintf("%s (%s) is stored with a different body or priority",
				row.ID, row.ClientRef))
		}
		if ref, ok := l.ackedClientRefsByID[row.ID]; ok && ref != row.ClientRef {
			violations.add(fmt.Sprintf("%s was accepted as %s and is stored as %s", row.ID, ref, row.ClientRef))
		}
		if row.Status != message.Duplicate.String() {
			if rowCountByRef[row.ClientRef]++; rowCountByRef[row.ClientRef] == 2 {
				violations.add(row.ClientRef + " is stored twice, with different IDs")
			}
		}
	}
	for id, ref := range l.ackedClientRefsByID {
		if !seenIDs[id] {
			violations.add(fmt.Sprintf("%s (%s) was acknowledged but is missing", id, ref))
		}
	}
	return violations.err()
}

// CheckMessageLookups looks up every message ID in clientRefsByID. Each message must exist and have
// the client_ref given in the map. If want is not empty, each message must also have the status
// want.
func (l *SubmissionLedger) CheckMessageLookups(t APITarget, clientRefsByID map[string]string, want string) error {
	ids := make(chan string)
	var mu sync.Mutex
	var violations violationList
	var workers sync.WaitGroup
	for range 8 {
		workers.Go(func() {
			for id := range ids {
				if violation := checkMessageLookup(t, id, clientRefsByID[id], want); violation != "" {
					mu.Lock()
					violations.add(violation)
					mu.Unlock()
				}
			}
		})
	}
	for id := range clientRefsByID {
		ids <- id
	}
	close(ids)
	workers.Wait()
	return violations.err()
}

// checkMessageLookup looks up one message and describes what is wrong with the response. It returns
// "" if the response is correct. The lookup is retried while the store of a newly started node is
// still unavailable.
func checkMessageLookup(t APITarget, id, ref, want string) (violation string) {
	var v struct {
		ID        string
		Status    any    // a string if the response is a message, a number if it is an error
		ClientRef string `json:"client_ref"`
	}
	deadline := time.Now().Add(responseTimeout)
	status, err := t.Get("/v1/messages/"+id, &v)
	for err == nil && status == http.StatusServiceUnavailable && time.Now().Before(deadline) {
		time.Sleep(20 * time.Millisecond)
		status, err = t.Get("/v1/messages/"+id, &v)
	}
	switch {
	case err != nil:
		return fmt.Sprintf("%s (%s): %v", id, ref, err)
	case status != http.StatusOK || v.ID != id || v.ClientRef != ref:
		return fmt.Sprintf("%s (%s): %d %+v", id, ref, status, v)
	case want != "" && v.Status != want:
		return fmt.Sprintf("%s (%s) is %s, want %s", id, ref, v.Status, want)
	}
	return ""
}

// violationList counts violations and keeps the first ten for the error message.
type violationList struct {
	firstViolations []string
	count           int
}

func (v *violationList) add(texts ...string) {
	v.count += len(texts)
	v.firstViolations = append(v.firstViolations, texts[:min(len(texts), max(0, 10-len(v.firstViolations)))]...)
}

func (v *violationList) err() error {
	if v.count == 0 {
		return nil
	}
	return errors.New(fmt.Sprint(v.count, " violations:\n  ") + strings.Join(v.firstViolations, "\n  "))
}
