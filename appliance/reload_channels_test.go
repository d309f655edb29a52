package appliance_test

import (
	"bufio"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/reload"
	"forebay/appliance/testenv/sim"
	"forebay/sink/dispatch"
	"forebay/sink/sinktest"
)

// graph stands in for WhatsApp's API and remembers its calls.
type graph struct {
	*httptest.Server
	mu    sync.Mutex
	calls string // their paths and tokens
}

func newGraph(t *testing.T) *graph {
	g := &graph{}
	g.Server = sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		g.mu.Lock()
		g.calls += r.URL.Path + " " + r.Header.Get("Authorization") + "\n"
		g.mu.Unlock()
		w.Header().Set("Content-Type", "application/json")
		io.WriteString(w, `{"messages":[{"id":"wamid.1"}]}`)
	}))
	t.Cleanup(g.Close)
	return g
}

func (g *graph) saw(part string) func() bool {
	return func() bool {
		g.mu.Lock()
		defer g.mu.Unlock()
		return strings.Contains(g.calls, part)
	}
}

// relay stands in for a mail server and remembers what is said to it.
type relay struct {
	listener net.Listener
	work     sync.WaitGroup
	mu       sync.Mutex
	said     strings.Builder
	mails    int
	open     map[net.Conn]bool
	peak     int           // connections at once
	hold     chan struct{} // nil means mails are taken at once; else when it is closed
}

const wrong = "wrong" // a relay lets nobody in who has this as name or password

func newRelay(t *testing.T, address string) *relay {
	l, err := sim.NetworkOf(t).Host("relay").Listen("tcp", address)
	must(t, "listen as a mail server", err)
	r := &relay{listener: l, open: map[net.Conn]bool{}}
	r.work.Go(func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			r.mu.Lock()
			r.open[conn] = true
			r.peak = max(r.peak, len(r.open))
			r.mu.Unlock()
			r.work.Go(func() { r.talk(conn) })
		}
	})
	t.Cleanup(func() {
		l.Close()
		r.mu.Lock()
		for conn := range r.open {
			conn.Close()
		}
		r.mu.Unlock()
		r.work.Wait()
	})
	return r
}

func (r *relay) port() int { return r.listener.Addr().(*net.TCPAddr).Port }

func (r *relay) note(text string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.said.WriteString(text + "\n")
}

func (r *relay) heard(part string) func() bool {
	return func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		return strings.Contains(r.said.String(), part)
	}
}

func (r *relay) reset(hold chan struct{}) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.said.Reset()
	r.mails, r.peak, r.hold = 0, 0, hold
}

func (r *relay) count() (mails, peak int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.mails, r.peak
}

func (r *relay) talk(conn net.Conn) {
	defer func() {
		conn.Close()
		r.mu.Lock()
		delete(r.open, conn)
		r.mu.Unlock()
	}()
	in := bufio.NewReader(conn)
	say := func(text string) { io.WriteString(conn, text+"\r\n") }
	say("220 relay ESMTP")
	if first, err := in.Peek(1); err != nil || first[0] == 0x16 { // a TLS record: handshake
		r.note("TLS handshake")
		return
	}
	for line, err := in.ReadString('\n'); err == nil; line, err = in.ReadString('\n') {
		line = strings.TrimSpace(line)
		r.note(line)
		switch verb, argument, _ := strings.Cut(line, " "); strings.ToUpper(verb) {
		case "EHLO":
			say("250-relay\r\n250-STARTTLS\r\n250 AUTH PLAIN")
		case "AUTH":
			login, _ := base64.StdEncoding.DecodeString(strings.TrimPrefix(argument, "PLAIN "))
			r.note("login " + strings.ReplaceAll(string(login), "\x00", "/"))
			if strings.Contains(string(login), wrong) {
				say("535 5.7.8 bad credentials")
				continue
			}
			say("235 welcome")
		case "DATA":
			say("354 go on")
			for text, err := in.ReadString('\n'); err == nil && text != ".\r\n"; text, err = in.ReadString('\n') {
			}
			r.take()
			say("250 taken")
		case "STARTTLS":
			return
		case "QUIT":
			say("221 bye")
			return
		default:
			say("250 yes")
		}
	}
}

func (r *relay) take() {
	r.mu.Lock()
	hold := r.hold
	r.mu.Unlock()
	if hold != nil {
		<-hold
	}
	r.mu.Lock()
	r.mails++
	r.mu.Unlock()
}

// channelsWorld is a node whose file is written anew for each case.
type channelsWorld struct {
	*appliancetest.Node
	t     *testing.T
	file  *appliancetest.ConfigFile
	base  map[string]string // keys below channels
	graph [2]*graph
	relay *relay
	port  *relay // another one on another port
	host  *relay // another one on another address, on the port of relay
	sent  []string
}

func newChannelsWorld(t *testing.T) *channelsWorld {
	w := &channelsWorld{t: t, graph: [2]*graph{newGraph(t), newGraph(t)}, relay: newRelay(t, "127.0.0.1:0"), port: newRelay(t, "127.0.0.1:0")}
	w.host = newRelay(t, net.JoinHostPort("127.0.0.25", strconv.Itoa(w.relay.port())))
	w.Node, w.file = appliancetest.StartWithoutFileWatch(t, "")
	w.base = map[string]string{
		"webhook.enabled": "true", "whatsapp.enabled": "true", "whatsapp.base_url": w.graph[0].URL, "whatsapp.phone_number_id": `"111"`, "whatsapp.messages_per_second": "10000",
		"whatsapp.access_token_file": w.secret("token"), "whatsapp.app_secret_file": w.secret("app"), "whatsapp.verify_token_file": w.secret("verify"),
		"email.enabled": "true", "email.host": "127.0.0.1", "email.port": strconv.Itoa(w.relay.port()), "email.tls": "none", "email.from": "first@example.org",
		"email.username": "first", "email.password_file": w.secret("password"),
	}
	return w
}

// secret is a file that holds its own name.
func (w *channelsWorld) secret(name string) string {
	path := filepath.Join(w.t.TempDir(), name)
	must(w.t, "write a secret", os.WriteFile(path, []byte(name+"\n"), 0o600))
	return path
}

// put reloads with one key changed; empty means with none.
func (w *channelsWorld) put(key, value string) reload.Result {
	w.t.Helper()
	all := maps.Clone(w.base)
	if key != "" {
		all[key] = value
	}
	sections := map[string][]string{}
	for k, v := range all {
		section, name, _ := strings.Cut(k, ".")
		sections[section] = append(sections[section], name+": "+v)
	}
	text := "circuit_breaker: {failure_threshold: 1000}\ndelivery: {max_attempts: 1}\nchannels:\n"
	for name, lines := range sections {
		text += fmt.Sprintf("  %s: {%s}\n", name, strings.Join(lines, ", "))
	}
	w.file.Write(text)
	return w.Node.ReloadConfig()
}

func (w *channelsWorld) mail() {
	w.t.Helper()
	w.sent = append(w.sent, w.Node.MustSubmit(map[string]any{"channel": "email", "to": fmt.Sprintf("a%d@example.org", len(w.sent)), "subject": "s", "body": "b"}))
}

func (w *channelsWorld) text() {
	w.t.Helper()
	w.sent = append(w.sent, w.Node.MustSubmit(map[string]any{"channel": "whatsapp", "to": fmt.Sprintf("+4915112345%03d", len(w.sent)), "body": "b"}))
}

// refuses: messages for the channel are refused at the door.
func (w *channelsWorld) refuses(body string) func() bool {
	return func() bool {
		status, text := w.Node.Request("POST", "/v1/messages", body)
		return status == http.StatusUnprocessableEntity && strings.Contains(text, "not enabled")
	}
}

func (w *channelsWorld) takesReports(secret string) func() bool {
	return func() bool {
		const body = `{"object":"whatsapp_business_account","entry":[]}`
		mac := hmac.New(sha256.New, []byte(secret))
		mac.Write([]byte(body))
		status, _ := w.Node.Request("POST", "/hooks/whatsapp", body, "X-Hub-Signature-256", "sha256="+hex.EncodeToString(mac.Sum(nil)))
		return status == http.StatusOK
	}
}

func (w *channelsWorld) takesBounces(secret string) func() bool {
	return func() bool {
		status, _ := w.Node.Request("POST", "/hooks/email", "nothing", "Authorization", "Bearer "+secret, "Content-Type", "message/rfc822")
		return status == http.StatusOK
	}
}

func (w *channelsWorld) takesMailgun(key string) func() bool {
	body := sinktest.MailgunReport(key, time.Now(), "a8ce0edb2dd8", `{"event":"opened"}`)
	return func() bool {
		status, _ := w.Node.Request("POST", "/hooks/email", body)
		return status == http.StatusOK
	}
}

// asksMailbox: a mailbox that does not answer is named.
func (w *channelsWorld) asksMailbox(address string) func() bool {
	return func() bool {
		time.Sleep(4 * time.Second) // the interval at which mailboxes are polled
		s, err := w.Admin.Status(w.t.Context())
		return err == nil && slices.ContainsFunc(s.Channels, func(c dispatch.ChannelStats) bool { return strings.Contains(c.MailboxError, address) })
	}
}

// stops: a mail is accepted, and stops the channel.
func (w *channelsWorld) stops() {
	w.t.Helper()
	w.mail()
	appliancetest.Eventually(w.t, time.Minute, "the channel has stopped", func() bool {
		s, err := w.Admin.Status(w.t.Context())
		return err == nil && slices.ContainsFunc(s.Channels, func(c dispatch.ChannelStats) bool { return strings.Contains(c.StopReason, "535") })
	})
	time.Sleep(time.Second) // so that the channel's rate limit does not delay the next attempt
}

func (w *channelsWorld) subscribes(token string) func() bool {
	return func() bool {
		status, _ := w.Node.Request("GET", "/hooks/whatsapp?hub.mode=subscribe&hub.challenge=word&hub.verify_token="+token, "")
		return status == http.StatusOK
	}
}

// oneConnection: while a mail is held up, no second one is on its way.
func (w *channelsWorld) oneConnection() bool {
	for _, id := range w.sent {
		appliancetest.Eventually(w.t, time.Minute, id+" has ended", func() bool { v := w.Node.GetMessage(id); return v.Final || v.Status == "sent" })
	}
	appliancetest.Eventually(w.t, time.Minute, "the connections of before are closed", func() bool {
		w.relay.mu.Lock()
		defer w.relay.mu.Unlock()
		return len(w.relay.open) == 0
	})
	hold := make(chan struct{})
	w.relay.reset(hold)
	for range 3 {
		w.mail()
	}
	time.Sleep(time.Second) // all mails that have a connection now wait for the relay
	close(hold)
	appliancetest.Eventually(w.t, time.Minute, "all have come", func() bool { mails, _ := w.relay.count(); return mails == 3 })
	_, peak := w.relay.count()
	return peak == 1
}

// TestReloadChannels changes each key of the channels on a running appliance, one
// at a time, and sees it in what the outside services are told, or in what is
// taken from them. A key that is new in the schema has to be added here.
func TestReloadChannels(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := newChannelsWorld(t)
		type change struct {
			value string
			act   func() // what makes it show; nil means nothing has to be done
			shows func() bool
		}
		inForce := func(key, value string) func() bool {
			return func() bool {
				text, _ := w.InForce("channels." + key)
				return text == value
			}
		}
		cases := map[string]change{
			"webhook.enabled":              {"false", nil, w.refuses(`{"channel":"webhook","to":"https://example.org/","body":"b"}`)},
			"whatsapp.enabled":             {"false", nil, w.refuses(`{"channel":"whatsapp","to":"+4915112345678","body":"b"}`)},
			"whatsapp.base_url":            {w.graph[1].URL, w.text, w.graph[1].saw("/111/messages")},
			"whatsapp.api_version":         {"v99.0", w.text, w.graph[0].saw("/v99.0/")},
			"whatsapp.phone_number_id":     {`"222"`, w.text, w.graph[0].saw("/222/messages")},
			"whatsapp.access_token_file":   {w.secret("another-token"), w.text, w.graph[0].saw("Bearer another-token")},
			"whatsapp.app_secret_file":     {w.secret("another-app"), nil, w.takesReports("another-app")},
			"whatsapp.verify_token_file":   {w.secret("another-verify"), nil, w.subscribes("another-verify")},
			"whatsapp.messages_per_second": {"77", nil, inForce("whatsapp.messages_per_second", "77")},
			"whatsapp.unknown_outcome":     {"fail", nil, inForce("whatsapp.unknown_outcome", "fail")},
			"email.unknown_outcome":        {"fail", nil, inForce("email.unknown_outcome", "fail")},
			"email.enabled":                {"false", nil, w.refuses(`{"channel":"email","to":"a@example.org","subject":"s","body":"b"}`)},
			"email.host":                   {"127.0.0.25", w.mail, w.host.heard("MAIL FROM")},
			"email.port":                   {strconv.Itoa(w.port.port()), w.mail, w.port.heard("MAIL FROM")},
			"email.tls":                    {"starttls", w.mail, w.relay.heard("STARTTLS")},
			"email.username":               {"another", w.mail, w.relay.heard("login /another/password")},
			"email.password_file":          {w.secret("another-password"), w.mail, w.relay.heard("login /first/another-password")},
			"email.from":                   {"another@example.org", w.mail, w.relay.heard("another@example.org")},
			"email.helo_name":              {"mail.example.org", w.mail, w.relay.heard("EHLO mail.example.org")},
			"email.connections":            {"1", nil, w.oneConnection},
			"email.imap_address":           {"127.0.0.1:1", nil, w.asksMailbox("127.0.0.1:1")},
			"bounces.mailgun_key_file":     {w.secret("mailgun"), nil, w.takesMailgun("mailgun")},
			"bounces.secret_file":          {w.secret("another-bounce"), nil, w.takesBounces("another-bounce")},
			"email.messages_per_second":    {"77", nil, inForce("email.messages_per_second", "77")},
		}
		for _, l := range config.Config.Leaves(config.Config{}) {
			key, below := strings.CutPrefix(l.Key, "channels.")
			if _, figure := w.InForce(l.Key); !below || figure && cases[key].shows == nil || strings.HasPrefix(key, "email.oauth.") || key == "email.reply_to" {
				continue // see TestOAuth and TestSenders
			}
			c, there := cases[key]
			if !there {
				t.Errorf("%s: nothing proves that it changes", l.Key)
				continue
			}
			w.put("", "")
			w.relay.reset(nil)
			if c.act != nil {
				c.act()
				time.Sleep(time.Second) // until the message is sent
			}
			if key != "email.connections" && c.shows() { // the control; of that one it is what else is seen below
				t.Errorf("%s: what is to be seen after the change is there before it", l.Key)
			}
			if r := w.put(key, c.value); r.Outcome != reload.OutcomeApplied || !slices.Contains(appliancetest.ChangedKeys(r.Applied), l.Key) {
				t.Errorf("%s to %s: %+v", l.Key, c.value, r)
				continue
			}
			if c.act != nil {
				c.act()
			}
			time.Sleep(time.Second)
			if !c.shows() {
				t.Errorf("%s: the change to %s has no effect", l.Key, c.value)
			}
		}
		w.put("email.connections", "3") // the control: the case of one connection can fail
		if w.oneConnection() {
			t.Error("three connections are allowed, and the mails used only one")
		}
	})
}

// TestReloadRepairsAChannel: a relay refuses our login, so the channel has stopped. Its mails leave at once when
// the same file has another password, and after a rollback.
func TestReloadRepairsAChannel(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := newChannelsWorld(t)
		password := func(text string) {
			must(t, "write the password", os.WriteFile(w.base["email.password_file"], []byte(text), 0o600))
		}
		leaves := func(n int) {
			t.Helper()
			synctest.Wait()
			if mails, _ := w.relay.count(); mails != n {
				t.Fatalf("the relay has %d mails immediately after the change, want %d", mails, n)
			}
			w.WaitForStatus(w.sent[n-1], "sent") // until then the channel is still shown as stopped
		}
		password(wrong)
		w.put("", "")
		w.stops()
		password("right")
		good := w.Node.ReloadConfig()
		leaves(1)
		w.put("email.username", wrong)
		w.stops()
		_, err := w.Admin.RollbackConfig(t.Context(), good.Version)
		must(t, "roll back", err)
		leaves(2)
	})
}
