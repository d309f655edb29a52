package email

import (
	"crypto/sha256"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/sink"
)

// Mailgun reads Mailgun's reports. Its zero value is ready for use.
//
// Mailgun signs the time and a token, but not the report. So whoever has seen one signature could
// send any report with it. To prevent that, a token counts only for the report with which it came
// first. Each node remembers tokens by itself, from its start.
type Mailgun struct {
	mu             sync.Mutex                   // guards what follows
	latest, former map[string][sha256.Size]byte // hashes of reports, by token
}

const (
	mailgunLife = 12 * time.Hour // Mailgun repeats a report for 8 hours
	maxTokens   = 50_000         // in each of the two maps
)

// own reports whether a token belongs to this report, and not to another one.
func (g *Mailgun) own(token string, report []byte) bool {
	sum := sha256.Sum256(report)
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, known := range []map[string][sha256.Size]byte{g.latest, g.former} {
		if of, used := known[token]; used {
			return of == sum
		}
	}
	if g.latest == nil || len(g.latest) >= maxTokens {
		g.latest, g.former = map[string][sha256.Size]byte{}, g.latest
	}
	g.latest[token] = sum
	return true
}

// Parse reads a report that was signed with the key.
func (g *Mailgun) Parse(body []byte, key string) ([]Returned, error) {
	var m struct {
		Signature struct{ Timestamp, Token, Signature string }
		Event     struct {
			Event, Severity, Recipient string
			Status                     struct {
				Code    int
				Message string
			} `json:"delivery-status"`
			Message struct{ Headers map[string]string }
		} `json:"event-data"`
	}
	err := json.Unmarshal(body, &m, json.MatchCaseInsensitiveNames(true))
	e, s := &m.Event, m.Signature
	if err != nil || !sink.VerifySignature(key, s.Signature, "", []byte(s.Timestamp+s.Token)) {
		return nil, ErrForged
	}
	seconds, err := strconv.ParseInt(s.Timestamp, 10, 64)
	if err != nil || !fresh(time.Unix(seconds, 0), mailgunLife) || !g.own(s.Token, body) {
		return nil, ErrForged
	}
	back := Returned{ID: idOf(e.Message.Headers["message-id"]), Address: listedAs(e.Recipient)}
	switch e.Event + " " + e.Severity {
	case "delivered ":
	case "complained ":
		back.Failure = complained
	case "failed permanent":
		back.Failure = bounced(fmt.Sprintf("%d.0.0", min(e.Status.Code/100, 5)), e.Status.Message)
	default:
		return nil, nil
	}
	return []Returned{back}, nil
}
