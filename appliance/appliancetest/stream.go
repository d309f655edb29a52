package appliancetest

import (
	"bufio"
	"context"
	"net/http"
	"regexp"
	"strings"
	"sync"
)

// Feed reads an account's /v1/events until the test ends.
type Feed struct {
	mu   sync.Mutex // guards what follows
	text strings.Builder
}

// Events opens the feed of the node's account.
func (n *Node) Events() *Feed {
	n.tb.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	req, err := http.NewRequestWithContext(ctx, "GET", n.URL+"/v1/stream", nil)
	n.must("make a request", err)
	req.Header.Set("Authorization", "Bearer "+n.Key)
	resp, err := n.Client.Do(req)
	n.must("open the feed", err)
	f, done := &Feed{}, make(chan struct{})
	go func() {
		defer close(done)
		lines := bufio.NewReader(resp.Body)
		for {
			line, err := lines.ReadString('\n')
			f.mu.Lock()
			f.text.WriteString(line)
			f.mu.Unlock()
			if err != nil {
				return
			}
		}
	}()
	n.tb.Cleanup(func() { cancel(); <-done; resp.Body.Close() })
	return f
}

// First is the data of the first event of that kind; empty means none came yet.
func (f *Feed) First(kind string) string {
	f.mu.Lock()
	defer f.mu.Unlock()
	_, rest, found := strings.Cut(f.text.String(), "event: "+kind+"\ndata: ")
	if data, _, whole := strings.Cut(rest, "\n"); found && whole {
		return data
	}
	return ""
}

var eventKind = regexp.MustCompile(`(?m)^event: (message\.\w+)\ndata: (.*)$`)

// Changes are the kinds of a message's events, in order.
func (f *Feed) Changes(id string) (all []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, m := range eventKind.FindAllStringSubmatch(f.text.String(), -1) {
		if strings.Contains(m[2], `"id":"`+id+`"`) {
			all = append(all, m[1])
		}
	}
	return all
}
