package httpapi

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// keyring has one key, which can be taken out of force.
type keyring struct {
	memoryKeys
	state atomic.Int32 // keyGood and so on
}

const (
	keyGood int32 = iota
	keyRevoked
	keySuspended
	keyUnclear // the state machine cannot say
)

func (k *keyring) Authenticate(key string, name message.AccountName) (Principal, error) {
	who, err := k.memoryKeys.Authenticate(key, name)
	switch k.state.Load() {
	case keyRevoked:
		return Principal{}, message.ErrUnknownAPIKey
	case keySuspended:
		who.Suspended = true
	case keyUnclear:
		return Principal{}, message.ErrUnavailable
	}
	return who, err
}

// TestRevokedKeyEndsItsStreams: a batch and a feed that were opened before a key
// was revoked, or its account suspended, do not outlive that. Where the key cannot
// be looked up they go on.
func TestRevokedKeyEndsItsStreams(t *testing.T) {
	for name, ends := range map[string]struct {
		state int32
		code  string
	}{"revoked": {keyRevoked, "unauthenticated"}, "suspended": {keySuspended, "suspended"}} {
		t.Run(name, func(t *testing.T) {
			onNetHTTP(t, func(t *testing.T) {
				keys := &keyring{}
				w := newWorld(t, func(c *Config) { c.Keys = keys })
				addr := w.serve(t)

				next, _ := feedOf(t, addr, "")
				out, in := io.Pipe()
				answers := make(chan *bufio.Scanner, 1)
				go func() { answers <- bufio.NewScanner(batchRequest(t, addr, out).Body) }()
				fmt.Fprintln(in, hello)
				lines := <-answers
				read := func() string {
					if !lines.Scan() {
						return "the end"
					}
					return lines.Text()
				}
				if got := read(); !strings.Contains(got, `"id"`) {
					t.Fatalf("the first line: %s", got)
				}
				keys.state.Store(keyUnclear)
				time.Sleep(keyRecheckInterval)
				synctest.Wait()
				fmt.Fprintln(in, hello)
				if got := read(); !strings.Contains(got, `"id"`) {
					t.Errorf("while the key cannot be looked up: %s, want an id", got)
				}
				w.Streams.Publish([]message.Record{changed(testAccount, 1, message.Sent)})
				if _, event, _ := next(); event != "message.sent" {
					t.Errorf("while the key cannot be looked up the feed tells %s", event)
				}

				keys.state.Store(ends.state)
				start := time.Now()
				if _, event, _ := next(); event != "end" {
					t.Errorf("the feed goes on with %s", event)
				}
				checkElapsed(t, start, keyRecheckInterval)
				fmt.Fprintln(in, hello)
				defer in.Close()
				if got := read(); !strings.Contains(got, ends.code) {
					t.Fatalf("after that: %s, want %s", got, ends.code)
				}
				if got := read(); got != "the end" {
					t.Errorf("behind the refusal: %s", got)
				}
			})
		})
	}
}

// TestHookBodiesTakeNoRoomFromClients: bodies that anybody may send, and that are
// not sent to their end, keep no client out, and no more of them are read than
// have room.
func TestHookBodiesTakeNoRoomFromClients(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t, func(c *Config) { c.Hooks = &memoryHook{} })
		addr := w.serve(t)
		const sent = maxHookBytes - 1
		body := strings.Repeat("x", sent)
		send := func() net.Conn {
			conn := dial(t, addr)
			fmt.Fprintf(conn, "POST /hooks/whatsapp HTTP/1.1\r\nHost: x\r\n%s: sha256=00\r\nContent-Length: %d\r\n\r\n", headerHubSignature, maxHookBytes)
			return conn
		}
		for range 50 { // these only announce a body
			send()
		}
		eventually(t, "announced bodies are waited for", func() bool { return w.Server().OpenConns() >= 50 })
		refused := 0
		for range 3 { // and these lack a byte of it
			held := w.otherBodies.InUse()
			conn := send()
			go io.WriteString(conn, body)
			answer := make(chan string, 1)
			go func() {
				line, _ := bufio.NewReader(conn).ReadString('\n')
				answer <- line
			}()
			eventually(t, "it is held or refused", func() bool {
				select {
				case line := <-answer:
					if !strings.Contains(line, "503") {
						t.Fatalf("a body over the room: %q, want 503", line)
					}
					refused++
					return true
				default:
					return w.otherBodies.InUse() >= held+sent
				}
			})
			if rec := w.do("POST", "/v1/messages", hello); rec.Code != 202 {
				t.Errorf("a client meanwhile: %d %s", rec.Code, rec.Body)
			}
		}
		if room := int64(2 * maxHookBytes); refused == 0 || w.otherBodies.InUse() > room {
			t.Errorf("%d of 3 were refused, %d bytes are held of %d", refused, w.otherBodies.InUse(), room)
		}
	})
}

// TestCancelByReferenceEnds: a client that asks again while there are more is done once all
// are canceled, and not before, however many there are and whether or not the store has them.
func TestCancelByReferenceEnds(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w, life := newLifeWorld(t)
		for range maxCancelByRef + 1 {
			receipt, err := w.log.Append(t.Context(), &message.Message{Account: testAccount, Channel: message.ChannelArchive, Body: "x", ClientRef: "r"})
			if err != nil {
				t.Fatal(err)
			}
			life.unsaved = append(life.unsaved, message.Record{ID: receipt.ID, Message: message.Message{Account: "acme", ClientRef: "r"}})
		}
		for _, more := range []bool{true, false} {
			rec := w.do("POST", "/v1/messages/cancel?client_ref=r", "")
			if want := fmt.Sprintf(`"has_more":%v`, more); rec.Code != 200 || !strings.Contains(rec.Body.String(), want) {
				t.Errorf("with %d messages in the log: %d %.100s …, want %s", len(life.unsaved), rec.Code, rec.Body, want)
			}
			life.unsaved = nil // all have come to their end
		}
	})
}
