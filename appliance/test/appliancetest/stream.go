package appliancetest

import (
	"bufio"
	"context"
	"net/http"
	"regexp"
	"strings"
	"sync"
)

// StatusStream collects an account's status updates from /v1/stream until the test ends.
type StatusStream struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

// OpenStream opens the status stream of the node's account.
func (n *Node) OpenStream() *StatusStream {
	n.tb.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	req, err := http.NewRequestWithContext(ctx, "GET", n.URL+"/v1/stream", nil)
	n.must("create request", err)
	req.Header.Set("Authorization", "Bearer "+n.APIKey)
	resp, err := n.Client.Do(req)
	n.must("open status stream", err)
	stream, done := &StatusStream{}, make(chan struct{})
	go func() {
		defer close(done)
		lines := bufio.NewReader(resp.Body)
		for {
			line, err := lines.ReadString('\n')
			stream.mu.Lock()
			stream.text.WriteString(line)
			stream.mu.Unlock()
			if err != nil {
				return
			}
		}
	}()
	n.tb.Cleanup(func() { cancel(); <-done; resp.Body.Close() })
	return stream
}

// FirstEventData returns the data of the first server-sent event of the given kind, or "" if none
// has arrived yet.
func (s *StatusStream) FirstEventData(kind string) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, rest, found := strings.Cut(s.text.String(), "event: "+kind+"\ndata: ")
	if data, _, lineComplete := strings.Cut(rest, "\n"); found && lineComplete {
		return data
	}
	return ""
}

var statusUpdatePattern = regexp.MustCompile(`(?m)^event: (message\.\w+)\ndata: (.*)$`)

// UpdateKinds returns the kinds of the status updates that have arrived for a message, in order.
func (s *StatusStream) UpdateKinds(id string) (kinds []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range statusUpdatePattern.FindAllStringSubmatch(s.text.String(), -1) {
		if strings.Contains(m[2], `"id":"`+id+`"`) {
			kinds = append(kinds, m[1])
		}
	}
	return kinds
}
