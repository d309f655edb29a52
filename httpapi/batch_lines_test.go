package httpapi

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// A complete line must be accepted even if the request body is cut off right after that line. The
// difficulty is that net/http considers the client to be disconnected as soon as the body is cut
// off.
func TestBatchAcceptsLastCompleteLineOfTruncatedBody(t *testing.T) {
	for name, truncate := range map[string]func(net.Conn){
		"client half-closes": func(c net.Conn) { _ = c.(halfCloser).CloseWrite() },
		"malformed chunk": func(c net.Conn) {
			_, _ = io.WriteString(c, "zz\r\n")
			_ = c.(halfCloser).CloseWrite()
		},
	} {
		t.Run(name, func(t *testing.T) {
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				f := newFixture(t)
				requestContexts := make(chan context.Context, 1)
				f.middleware = func(h http.Handler) http.Handler {
					return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
						requestContexts <- r.Context()
						h.ServeHTTP(rw, r)
					})
				}
				// Delay the WAL append until net/http has canceled the request's context.
				f.wal.beforeAppend = func([]*message.Message) { <-(<-requestContexts).Done() }
				conn, r := openBatch(t, f.serve(t))
				_ = sendChunk(conn, validMessage+"\n"+validMessage[:5])
				truncate(conn)
				resp, err := http.ReadResponse(r, nil)
				if err != nil {
					t.Fatal(err)
				}
				defer resp.Body.Close()
				lines := readBatchResults(t, resp.Body)
				if len(lines) != 2 || lines[0].Status != "accepted" || lines[1].Error == nil ||
					lines[1].Error.Code != string(problem.Malformed) {
					t.Errorf("got %+v", lines)
				}
				if n := len(f.wal.allRecords()); n != 1 {
					t.Errorf("got %d messages in the WAL, want 1", n)
				}
			})
		})
	}
}

// A line may have exactly MaxBodyBytes bytes and no more, regardless of its line ending and its
// position in the batch.
func TestBatchEnforcesLineSizeLimit(t *testing.T) {
	const limit = 8 << 10
	line := func(n int) string {
		const prefix, suffix = `{"channel":"archive","body":"`, `"}`
		return prefix + strings.Repeat("x", n-len(prefix)-len(suffix)) + suffix
	}
	for name, test := range map[string]struct{ body, want string }{
		"LF": {line(limit) + "\n" + line(limit+1) + "\n" + validMessage,
			"accepted too_large accepted"},
		"CRLF": {line(limit) + "\r\n" + line(limit+1) + "\r\n" + validMessage + "\r\n",
			"accepted too_large accepted"},
		"unterminated":           {validMessage + "\n" + line(limit), "accepted accepted"},
		"unterminated, too long": {validMessage + "\n" + line(limit+1), "accepted too_large"},
		"far too long": {line(20*limit) + "\n" + validMessage + "\n" + line(20*limit),
			"too_large accepted too_large"},
	} {
		t.Run(name, func(t *testing.T) {
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				addr := newFixture(t, func(c *Config) { c.MaxBodyBytes = limit }).serve(t)
				for _, chunked := range []bool{false, true} {
					var body io.Reader = strings.NewReader(test.body)
					if chunked {
						body = bufio.NewReader(body) // hides the length, so the client uses chunked encoding
					}
					var got []string
					for _, l := range readBatchResults(t, sendBatch(t, addr, body).Body) {
						if l.Error != nil {
							l.Status = l.Error.Code
						}
						got = append(got, l.Status)
					}
					if want := strings.Fields(test.want); !slices.Equal(got, want) {
						t.Errorf("chunked %v: got %v, want %v", chunked, got, want)
					}
				}
			})
		})
	}
}

// A batch that exceeds the account's concurrency limit is rejected immediately, before the client
// has sent any of the body.
func TestBatchIsRejectedBeforeBodyArrives(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		addr := newFixture(t, func(c *Config) { c.Limiter = &concurrencyLimiter{limit: 0} }).serve(t)
		_, r := openBatch(t, addr)
		resp, err := http.ReadResponse(r, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusTooManyRequests {
			t.Errorf("got %s", resp.Status)
		}
	})
}

// summarizeResults describes each result of a batch in one word: "accepted", "replayed" or the
// error code.
func summarizeResults(results []batchResult) string {
	var words []string
	for _, result := range results {
		switch {
		case result.Error != nil:
			words = append(words, result.Error.Code)
		case result.Replayed:
			words = append(words, "replayed")
		default:
			words = append(words, result.Status)
		}
	}
	return strings.Join(words, " ")
}

func TestBatchLinesAndSingleMessagesShareIdempotencyKeys(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		addr := f.serve(t)
		line := func(keyJSON, body string) string {
			return `{"idempotency_key":` + keyJSON + `,"channel":"archive","body":"` + body + `"}` + "\n"
		}
		const single = `{"channel":"archive","body":"b"}`
		f.do("POST", "/v1/messages", single, "Idempotency-Key", "alone")
		for _, step := range []struct{ name, headerKey, batch, want string }{
			{"new and known keys", "", line(`"a"`, "b") + line(`"alone"`, "b") + line(`"\"q\""`, "b"),
				"accepted replayed accepted"},
			{"another position and a header", "h", line(`"c"`, "b") + line(`"a"`, "b") + line("null", "b"),
				"accepted replayed accepted"},
			{"a line without a key uses the header", "h", "\n\n" + single, "replayed"},
			{"a key twice", "", line(`"d"`, "b") + line(`"d"`, "b") + line(`"d"`, "other"),
				"accepted replayed idempotency_mismatch"},
			{"invalid keys", "", line(`""`, "b") + line(`"h\u001f2"`, "b") + line(`"é"`, "b") +
				line(`"`+strings.Repeat("k", 256)+`"`, "b") + line("7", "b"),
				"invalid invalid invalid invalid malformed"},
		} {
			var header []string
			if step.headerKey != "" {
				header = []string{"Idempotency-Key", step.headerKey}
			}
			results := readBatchResults(t, sendBatch(t, addr, strings.NewReader(step.batch), header...).Body)
			if got := summarizeResults(results); got != step.want {
				t.Errorf("%s: got %s, want %s", step.name, got, step.want)
			}
		}
		for _, key := range []string{"a", `"\"q\""`} {
			if rec := f.do("POST", "/v1/messages", single, "Idempotency-Key",
				key); rec.Header().Get("Idempotent-Replayed") != "true" {
				t.Errorf("a single message with the key %s: got %d %s, want a replay", key, rec.Code, rec.Body)
			}
		}
		checkProblem(t, f.do("POST", "/v1/messages", line(`"e"`, "b")), "invalid")
	})
}

// An ordered batch continues after an invalid line, but ends at a temporarily rejected line. It
// ends there even if the later lines could have been accepted.
func TestOrderedBatchHaltsAtTemporaryRejection(t *testing.T) {
	const manyRecipients = `{"channel":"email","to":"a@b.example","subject":"s","body":"b","cc":["c@b.example",` +
		`"d@b.example"]}`
	for code, rejectedLine := range map[string]string{
		"burst_limited": manyRecipients,
		"overloaded":    `{"channel":"archive","body":"b","priority":"low"}`,
		"in_progress":   `{"channel":"archive","body":"busy"}`,
	} {
		t.Run(code, func(t *testing.T) {
			runOnNetHTTP(t, func(t *testing.T) {
				tokens := &tokenPool{remainingTokens: 3}
				f := newFixture(t, func(c *Config) {
					c.Limiter, c.Keys = tokenPoolLimiter{tokens},
						fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 3, MaxConcurrent: 1000}}
					c.Health = fakeHealth{pressure: func() PressureLevel { return PressureHigh }}
				})
				// Delay the first append, so that the next lines wait and are then processed
				// together.
				f.wal.beforeAppend = func([]*message.Message) { time.Sleep(100 * time.Millisecond) }
				f.wal.appendErr = func(m *message.Message) error {
					if m.Body == "busy" {
						return message.ErrIdempotencyInProgress
					}
					return nil
				}
				body := validMessage + "\n{\n" + rejectedLine + strings.Repeat("\n"+validMessage, 100)
				req, err := http.NewRequest("POST", "http://"+f.serve(t)+"/v1/messages/batch?ordered=true",
					strings.NewReader(body))
				if err != nil {
					t.Fatal(err)
				}
				req.Header = http.Header{"Authorization": {"Bearer " + validAPIKey}, "Content-Type": {mediaTypeNDJSON}}
				resp, err := newHTTPClient(t).Do(req)
				if err != nil {
					t.Fatal(err)
				}
				defer resp.Body.Close()
				if got, want := summarizeResults(readBatchResults(t, resp.Body)),
					"accepted malformed "+code; got != want {
					t.Errorf("got %s, want %s", got, want)
				}
				if n := len(f.wal.allRecords()); n != 1 || tokens.remainingTokens != 2 {
					t.Errorf("got %d messages in the WAL and %d tokens left, want 1 and 2", n, tokens.remainingTokens)
				}
				eventually(t, "all reserved memory is released", func() bool {
					return f.intake.bodyBudget.BytesInUse() == 0
				})
			})
		})
	}
}

func TestBatchRejectsInvalidQuery(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		for query, code := range map[string]string{"ordered=yes": "invalid", "orderd=true": "malformed"} {
			checkProblem(t, f.do("POST", "/v1/messages/batch?"+query, validMessage, "Content-Type", mediaTypeNDJSON),
				code)
		}
	})
}
