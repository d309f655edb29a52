package channels

import (
	"compress/gzip"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink/retry"
)

const fileDelay = 400 * time.Millisecond

// fileServer takes fileDelay for each file, whose content is its path.
type fileServer struct {
	url string

	mu       sync.Mutex
	requests map[string]int // by path
}

// startFileServer starts a fileServer. before may be nil. Otherwise it is called first, with the
// number of the request for its file, and reports whether it has responded.
func startFileServer(t *testing.T, before func(http.ResponseWriter, *http.Request, int) bool) *fileServer {
	s := &fileServer{requests: map[string]int{}}
	s.url = sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.mu.Lock()
		s.requests[r.URL.Path]++
		number := s.requests[r.URL.Path]
		s.mu.Unlock()

		if before != nil && before(w, r, number) {
			return
		}
		if retry.Sleep(r.Context(), fileDelay) == nil {
			_, _ = io.WriteString(w, r.URL.Path)
		}
	})).URL
	return s
}

func (s *fileServer) requestCount() (total int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, n := range s.requests {
		total += n
	}
	return total
}

// invoice returns an email with a file of its own.
func (s *fileServer) invoice(i int) map[string]any {
	m := numberedEmail(i)
	m["attachments"] = []any{map[string]any{"filename": "invoice.pdf", "url": fmt.Sprintf("%s/%d", s.url, i)}}
	return m
}

// withFileServers allows downloads from loopback. Unlike WithWebhooks, it keeps the default backoff.
func withFileServers(c *config.Config) {
	defaults := c.Delivery
	appliancetest.WithWebhooks(c)
	c.Delivery = defaults
}

func TestEmailWithSlowAttachmentIsSentAfterLongBackoff(t *testing.T) {
	const failures = 5
	for _, culprit := range []string{"relay", "file server"} {
		t.Run(culprit, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				rules := fakes.NewFaultRules(t, 1)
				if culprit == "relay" {
					rules.ForFirstRequests(failures, "data 451 4.3.0")
				}
				files := startFileServer(t, func(w http.ResponseWriter, _ *http.Request, number int) bool {
					fails := culprit == "file server" && number <= failures
					if fails {
						time.Sleep(fileDelay)
						w.WriteHeader(http.StatusServiceUnavailable)
					}
					return fails
				})
				relay := startSlowRelay(t, fakes.ConnLimit{}, rules)
				n := appliancetest.Start(t, withFileServers, acceptance.WithSMTPRelay(relay))

				id := n.MustSubmit(files.invoice(0))
				awaitEmails(t, relay, 1, 40*time.Second)

				attempts := len(n.WaitForStatus(id, "sent").Attempts)
				if requests := files.requestCount(); attempts != failures+1 || requests != attempts {
					t.Errorf("got %d attempts and %d downloads, want %d of each", attempts, requests, failures+1)
				}
			})
		})
	}
}

func TestInvoicesLeaveAtRelaysPace(t *testing.T) {
	testenv.SkipIfShort(t)
	const count = 1000
	for _, domains := range []int{1, count} {
		t.Run(fmt.Sprint("domains=", domains), func(t *testing.T) {
			acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
				files, relay := startFileServer(t, nil), startSlowRelay(t, fakes.ConnLimit{}, nil)
				n := appliancetest.Start(t, append(options, withFileServers, acceptance.WithSMTPRelay(relay))...)

				submitEmails(t, n, count, func(i int) map[string]any {
					m := files.invoice(i)
					m["to"] = fmt.Sprintf("u%d@d%d.example", i, i%domains)
					return m
				})
				awaitEmails(t, relay, count, count*relayDelay/relayConnections+2*time.Second)

				if requests := files.requestCount(); requests != count || relay.TotalAccepted() != count {
					t.Errorf("got %d downloads and %d emails, want %d", requests, relay.TotalAccepted(), count)
				}
			})
		})
	}
}

// startOneWorker starts a file server that serves one request at a time, including those that their
// clients have abandoned.
func startOneWorker(t *testing.T, perFile time.Duration) *fileServer {
	worker := make(chan struct{}, 1)
	return startFileServer(t, func(w http.ResponseWriter, _ *http.Request, _ int) bool {
		worker <- struct{}{}
		time.Sleep(perFile)
		<-worker

		_, _ = io.WriteString(w, "invoice")
		return true
	})
}

// startNarrowLink starts a file server whose responses share the bandwidth of one link.
func startNarrowLink(t *testing.T, perFile time.Duration) *fileServer {
	const packets = 20
	link := make(chan struct{}, 1)
	return startFileServer(t, func(w http.ResponseWriter, r *http.Request, _ int) bool {
		for i := 0; i < packets && r.Context().Err() == nil; i++ {
			link <- struct{}{}
			time.Sleep(perFile / packets)
			<-link

			_, _ = io.WriteString(w, "packet")
			_ = http.NewResponseController(w).Flush()
		}
		return true
	})
}

// With all the requests that the account's slots allow, each would wait beyond its timeout.
func TestInvoicesLeaveAtPaceOfSmallFileServer(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count = 300
		files, relay := startOneWorker(t, fileDelay), startSlowRelay(t, fakes.ConnLimit{}, nil)
		n := appliancetest.Start(t, withFileServers, acceptance.WithSMTPRelay(relay))

		submitEmails(t, n, count, files.invoice)
		awaitEmails(t, relay, count, count*fileDelay+time.Second)

		if requests := files.requestCount(); requests != count {
			t.Errorf("got %d downloads, want %d", requests, count)
		}
	})
}

// Even the initial number of downloads is too much for these servers. On the narrow link, not one of
// them finishes in time. A short run has nothing in the cache while it waits for its retries.
func TestInvoicesLeaveAlthoughFirstDownloadsOverloadFileServer(t *testing.T) {
	testenv.SkipIfShort(t)
	const perFile = 3 * time.Second
	for name, start := range map[string]func(*testing.T, time.Duration) *fileServer{
		"one worker": startOneWorker, "narrow link": startNarrowLink,
	} {
		for _, count := range []int{12, 200} {
			t.Run(fmt.Sprint(name, "/", count), func(t *testing.T) {
				acceptance.RunOnVirtualTime(t, func(t *testing.T) {
					files, relay := start(t, perFile), startSlowRelay(t, fakes.ConnLimit{}, nil)
					n := appliancetest.Start(t, withFileServers, acceptance.WithSMTPRelay(relay))

					submitEmails(t, n, count, files.invoice)
					atHalfThePace := 2 * time.Duration(count) * perFile
					awaitEmails(t, relay, count, time.Minute+atHalfThePace)

					if files.requestCount() == count {
						t.Error("no download has timed out")
					}
				})
			})
		}
	}
}

func TestInvoicesRegainRelaysPaceAfterFileServerHasHung(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count = 1000
		recovered := make(chan struct{})
		files := startFileServer(t, func(_ http.ResponseWriter, r *http.Request, _ int) bool {
			select {
			case <-recovered:
				return false
			case <-r.Context().Done():
				return true
			}
		})
		relay := startSlowRelay(t, fakes.ConnLimit{}, nil)
		n := appliancetest.Start(t, withFileServers, acceptance.WithSMTPRelay(relay))
		submitEmails(t, n, count, files.invoice)
		time.Sleep(2 * time.Minute)

		close(recovered)
		awaitEmails(t, relay, count, count*relayDelay/relayConnections+5*time.Second)
	})
}

func TestPlainEmailDoesNotWaitBehindItsAccountsDownloads(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		files := startFileServer(t, func(_ http.ResponseWriter, r *http.Request, _ int) bool {
			<-r.Context().Done()
			return true
		})
		relay := startSlowRelay(t, fakes.ConnLimit{}, nil)
		n := appliancetest.Start(t, withFileServers, acceptance.WithSMTPRelay(relay))
		submitEmails(t, n, 100, files.invoice)
		time.Sleep(time.Second)

		n.MustSubmit(numberedEmail(0))
		awaitEmails(t, relay, 1, 2*relayDelay)
	})
}

func TestEachAttachmentArrivesWithItsOwnContent(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		files := startFileServer(t, func(w http.ResponseWriter, r *http.Request, _ int) bool {
			if r.URL.Path == "/stored-with-gzip" {
				w.Header().Set("Content-Encoding", "gzip")
				compressor := gzip.NewWriter(w)
				_, _ = io.WriteString(compressor, "decoded")
				_ = compressor.Close()
			}
			return r.URL.Path == "/stored-with-gzip" || r.URL.Path == "/empty"
		})
		relay := startSlowRelay(t, fakes.ConnLimit{}, nil)
		n := appliancetest.Start(t, withFileServers, acceptance.WithSMTPRelay(relay))

		m := numberedEmail(0)
		m["attachments"] = []map[string]any{
			{"filename": "a.bin", "url": files.url + "/first"},
			{"filename": "b.bin", "content": []byte("inline")},
			{"filename": "c.bin", "url": files.url + "/stored-with-gzip"},
			{"filename": "d.bin", "url": files.url + "/last"},
			{"filename": "e.bin", "url": files.url + "/empty"},
		}
		n.WaitForStatus(n.MustSubmit(m), "sent")

		text := acceptance.LastEmail(relay).Text
		for name, content := range map[string]string{
			"a.bin": "/first", "b.bin": "inline", "c.bin": "decoded", "d.bin": "/last", "e.bin": "",
		} {
			_, part, _ := strings.Cut(text, "filename="+name)
			_, body, _ := strings.Cut(part, "\r\n\r\n")
			body, _, _ = strings.Cut(body, "\r\n")
			if want := base64.StdEncoding.EncodeToString([]byte(content)); part == "" || body != want {
				t.Errorf("%s: got %q, want %q", name, body, want)
			}
		}
	})
}

func TestInvoicesLeaveAfterTheirNodeIsLost(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count = 600
		files, relay := startFileServer(t, nil), startSlowRelay(t, fakes.ConnLimit{}, nil)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()),
			withFileServers, acceptance.WithSMTPRelay(relay))
		submitEmails(t, c.Nodes[1], count, files.invoice)
		time.Sleep(3 * time.Second)

		sent := relay.TotalAccepted()
		if sent == 0 || files.requestCount() <= sent+relayConnections {
			t.Fatalf("%d emails are sent after %d downloads, want some of each to be under way",
				sent, files.requestCount())
		}
		c.Kill(1)
		awaitEmails(t, relay, count, time.Minute)

		// Each connection has an email in flight, and two whose outcomes wait for the next write.
		if repeats := relay.TotalAccepted() - count; repeats > 3*relayConnections {
			t.Errorf("%d emails were sent twice", repeats)
		}
	})
}
