package httpapi

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// largeResults is a MessageService whose results are large, and allocated for each call.
type largeResults struct{ sampleMessages }

func enlarge(r message.Record, err error) (message.Record, error) {
	r.ClientRef = strings.Repeat("x", 200<<10)
	return r, err
}

func (m largeResults) Get(ctx context.Context, a string, id message.ID) (message.Record, error) {
	return enlarge(m.sampleMessages.Get(ctx, a, id))
}

func (m largeResults) Cancel(ctx context.Context, a string, id message.ID) (message.Record, error) {
	return m.Get(ctx, a, id)
}

func (m largeResults) GetWithContent(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	return enlarge(m.sampleMessages.GetWithContent(ctx, account, id))
}

func (m largeResults) List(ctx context.Context, q message.Query) (message.Page, error) {
	page, err := m.sampleMessages.List(ctx, q)
	if len(page.Records) > 0 {
		page.Records[0], err = enlarge(page.Records[0], err)
	}
	return page, err
}

func (largeResults) Usage(context.Context, message.UsageQuery) ([]message.UsageCount, error) {
	return make([]message.UsageCount, 6000), nil
}

const largeListLength = 3 * suppressionBatchSize

// ListSuppressions has numbered entries. Those of the second batch are long.
func (largeResults) ListSuppressions(
	_ context.Context, _, cursor string, limit int,
) (list []message.Suppression, _ error) {
	first, _ := strconv.Atoi(strings.TrimRight(cursor, "x"))
	for i := first; i < min(first+limit, largeListLength); i++ {
		padding := strings.Repeat("x", i/suppressionBatchSize%2*1000)
		list = append(list, message.Suppression{Address: strconv.Itoa(i) + padding})
	}
	return list, nil
}

// steppedWriter is a client that reads one write for each value from step.
type steppedWriter struct {
	duplexRecorder
	step chan struct{}
}

func (w steppedWriter) Write(p []byte) (int, error) {
	<-w.step
	runtime.KeepAlive(p)
	return len(p), nil
}

func liveHeapBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.GC() // empties each sync.Pool
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// The test measures the heap, and so must not run in parallel with others.
func TestEveryRouteIsChargedForWhatItsClientsLeaveUnread(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.SkipIfRace(t, testenv.TooSlowToRace)
	for _, rt := range newFixture(t).routes() {
		t.Run(routeName(rt), func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				s := newRouteSample(t, rt)
				s.cfg.Messages = largeResults{s.cfg.Messages.(sampleMessages)}
				checkUnreadResponses(t, s, "*/*")
				if rt.mediaType == "" && rt.method == http.MethodGet {
					checkUnreadResponses(t, s, mediaTypeCSV)
				}
			})
		})
	}
}

func checkUnreadResponses(t *testing.T, s *routeSample, accept string) {
	const clients, unchargedBytes = 8, 2 * maxUnchargedResponseBytes
	if status := s.send(headerAccept, accept).Code; status >= 400 {
		t.Fatalf("%s: a client that reads gets %d", accept, status)
	}
	before, step := liveHeapBytes(), make(chan struct{})
	var requests sync.WaitGroup
	defer requests.Wait()
	defer close(step)
	for range clients {
		w := steppedWriter{duplexRecorder{httptest.NewRecorder()}, step}
		requests.Go(func() { s.sendTo(w, headerAccept, accept) })
		time.Sleep(time.Second)
		synctest.Wait() // the fixture applies commands without Raft, so they must not overlap
	}
	for writes := range 2 {
		charged := s.responseBudget.pool.TotalInUse()
		// A buffer may be a quarter larger than its content.
		if held := liveHeapBytes() - before; held > charged*5/4+clients*unchargedBytes {
			t.Errorf("%s, after %d writes: %d bytes are held and %d charged",
				accept, writes, held, charged)
		}
		for range clients {
			select {
			case step <- struct{}{}:
			default:
			}
		}
		synctest.Wait()
	}
}

// pausedRecorder records a response once resume is closed.
type pausedRecorder struct{ stalledWriter }

func (w pausedRecorder) Write(p []byte) (int, error) {
	<-w.resume
	return w.ResponseRecorder.Write(p)
}

func TestExportIsCompleteOrRefusedBeforeItStarts(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const path = "/v1/suppressions?format=csv"
		f := newFixture(t, func(c *Config) { c.Messages = largeResults{} })
		f.responseBudget.setSize(2 * exportChunkBytes)
		resume := make(chan struct{})
		w := pausedRecorder{stalledWriter{duplexRecorder{httptest.NewRecorder()}, resume}}
		go f.Handler().ServeHTTP(w, newRequest(http.MethodGet, path, ""))
		synctest.Wait()
		long := f.callHandler(http.MethodGet, path, "")
		short := f.callHandler(http.MethodGet, fmt.Sprint(path, "&cursor=", largeListLength-5), "")
		close(resume)
		synctest.Wait()
		lines := strings.Split(strings.TrimSpace(w.Body.String()), "\n")[1:]
		if long.Code != 503 || short.Code != 200 || len(lines) != largeListLength {
			t.Errorf("got %d, %d and %d lines, want 503, 200 and all", long.Code, short.Code,
				len(lines))
		}
		for i, line := range lines {
			if number := line[:strings.IndexAny(line, "x,")]; number != strconv.Itoa(i) {
				t.Fatalf("line %d has entry %s", i, number)
			}
		}
	})
}
