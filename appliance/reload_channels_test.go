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

	"forebay/appliance/config"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/sink/dispatch"
)

// fakeGraphAPI is a fake WhatsApp Graph API that records its requests.
type fakeGraphAPI struct {
	*httptest.Server
	mu         sync.Mutex
	requestLog string // one line per request, with its path and Authorization header
}

func newFakeGraphAPI(t *testing.T) *fakeGraphAPI {
	g := &fakeGraphAPI{}
	g.Server = sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		g.mu.Lock()
		g.requestLog += r.URL.Path + " " + r.Header.Get("Authorization") + "\n"
		g.mu.Unlock()
		w.Header().Set("Content-Type", "application/json")
		io.WriteString(w, `{"messages":[{"id":"wamid.1"}]}`)
	}))
	t.Cleanup(g.Close)
	return g
}

func (g *fakeGraphAPI) requestReceivedCondition(substring string) func() bool {
	return func() bool {
		g.mu.Lock()
		defer g.mu.Unlock()
		return strings.Contains(g.requestLog, substring)
	}
}

// fakeRelay is a fake SMTP relay that records the commands that it receives.
type fakeRelay struct {
	listener      net.Listener
	goroutines    sync.WaitGroup
	mu            sync.Mutex
	transcript    strings.Builder
	emailCount    int
	openConns     map[net.Conn]bool
	peakConns     int           // highest number of concurrent connections so far
	unblockAccept chan struct{} // if not nil, the relay does not accept an email until this channel is closed
}

const badCredential = "wrong" // fakeRelay rejects any login whose username or password contains this string

func newFakeRelay(t *testing.T, address string) *fakeRelay {
	l, err := sim.NetworkOf(t).Host("relay").Listen("tcp", address)
	must(t, "listen for SMTP", err)
	r := &fakeRelay{listener: l, openConns: map[net.Conn]bool{}}
	r.goroutines.Go(func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			r.mu.Lock()
			r.openConns[conn] = true
			r.peakConns = max(r.peakConns, len(r.openConns))
			r.mu.Unlock()
			r.goroutines.Go(func() { r.serveConn(conn) })
		}
	})
	t.Cleanup(func() {
		l.Close()
		r.mu.Lock()
		for conn := range r.openConns {
			conn.Close()
		}
		r.mu.Unlock()
		r.goroutines.Wait()
	})
	return r
}

func (r *fakeRelay) port() int { return r.listener.Addr().(*net.TCPAddr).Port }

func (r *fakeRelay) addToTranscript(text string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.transcript.WriteString(text + "\n")
}

func (r *fakeRelay) transcriptContainsFunc(substring string) func() bool {
	return func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		return strings.Contains(r.transcript.String(), substring)
	}
}

func (r *fakeRelay) resetAndBlockUntilSignaled(unblockAccept chan struct{}) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.transcript.Reset()
	r.emailCount, r.peakConns, r.unblockAccept = 0, 0, unblockAccept
}

func (r *fakeRelay) usageStats() (emails, peak int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.emailCount, r.peakConns
}

func (r *fakeRelay) serveConn(conn net.Conn) {
	defer func() {
		conn.Close()
		r.mu.Lock()
		delete(r.openConns, conn)
		r.mu.Unlock()
	}()
	in := bufio.NewReader(conn)
	reply := func(text string) { io.WriteString(conn, text+"\r\n") }
	reply("220 relay ESMTP")
	if first, err := in.Peek(1); err != nil || first[0] == 0x16 { // 0x16 starts a TLS handshake record
		r.addToTranscript("TLS handshake")
		return
	}
	for line, err := in.ReadString('\n'); err == nil; line, err = in.ReadString('\n') {
		line = strings.TrimSpace(line)
		r.addToTranscript(line)
		switch verb, argument, _ := strings.Cut(line, " "); strings.ToUpper(verb) {
		case "EHLO":
			reply("250-relay\r\n250-STARTTLS\r\n250 AUTH PLAIN")
		case "AUTH":
			login, _ := base64.StdEncoding.DecodeString(strings.TrimPrefix(argument, "PLAIN "))
			r.addToTranscript("login " + strings.ReplaceAll(string(login), "\x00", "/"))
			if strings.Contains(string(login), badCredential) {
				reply("535 5.7.8 bad credentials")
				continue
			}
			reply("235 welcome")
		case "DATA":
			reply("354 go on")
			for text, err := in.ReadString('\n'); err == nil && text != ".\r\n"; text, err = in.ReadString('\n') {
			}
			r.acceptEmail()
			reply("250 taken")
		case "STARTTLS":
			return
		case "QUIT":
			reply("221 bye")
			return
		default:
			reply("250 yes")
		}
	}
}

func (r *fakeRelay) acceptEmail() {
	r.mu.Lock()
	unblock := r.unblockAccept
	r.mu.Unlock()
	if unblock != nil {
		<-unblock
	}
	r.mu.Lock()
	r.emailCount++
	r.mu.Unlock()
}

// channelsHarness is a node with fake providers. The node's configuration file is rewritten for
// each test case.
type channelsHarness struct {
	*appliancetest.Node
	t                *testing.T
	file             *appliancetest.ConfigFile
	baseConfig       map[string]string // the base configuration; keys omit the prefix "channels."
	graphAPIs        [2]*fakeGraphAPI
	relay            *fakeRelay
	relayOnOtherPort *fakeRelay // a second relay on a different port
	relayOnOtherHost *fakeRelay // a third relay on a different address, with the same port as relay
	submittedIDs     []string
}

func newChannelsHarness(t *testing.T) *channelsHarness {
	w := &channelsHarness{t: t, graphAPIs: [2]*fakeGraphAPI{newFakeGraphAPI(t), newFakeGraphAPI(t)},
		relay: newFakeRelay(t, "127.0.0.1:0"), relayOnOtherPort: newFakeRelay(t, "127.0.0.1:0")}
	w.relayOnOtherHost = newFakeRelay(t, net.JoinHostPort("127.0.0.25", strconv.Itoa(w.relay.port())))
	w.Node, w.file = appliancetest.StartWithoutFileWatch(t, "")
	w.baseConfig = map[string]string{
		"webhook.enabled": "true", "whatsapp.enabled": "true", "whatsapp.base_url": w.graphAPIs[0].URL,
		"whatsapp.phone_number_id": `"111"`, "whatsapp.messages_per_second": "10000",
		"whatsapp.access_token_file": w.secretFile("token"), "whatsapp.app_secret_file": w.secretFile("app"),
		"whatsapp.verify_token_file": w.secretFile("verify"),
		"email.enabled":              "true", "email.host": "127.0.0.1", "email.port": strconv.Itoa(w.relay.port()),
		"email.tls": "none", "email.from": "first@example.org",
		"email.username": "first", "email.password_file": w.secretFile("password"),
	}
	return w
}

// secretFile creates a file with the given content, and returns the file's path.
func (w *channelsHarness) secretFile(secret string) string {
	path := filepath.Join(w.t.TempDir(), "secret")
	must(w.t, "write a secret", os.WriteFile(path, []byte(secret+"\n"), 0o600))
	return path
}

// reloadWith reloads the base configuration with one key changed, or unchanged if key is empty.
func (w *channelsHarness) reloadWith(key, value string) reload.Result {
	w.t.Helper()
	mergedConfig := maps.Clone(w.baseConfig)
	if key != "" {
		mergedConfig[key] = value
	}
	sections := map[string][]string{}
	for k, v := range mergedConfig {
		section, name, _ := strings.Cut(k, ".")
		if outer, inner, isNested := strings.Cut(name, "."); isNested {
			name, v = outer, "{"+inner+": "+v+"}"
		}
		sections[section] = append(sections[section], name+": "+v)
	}
	text := "circuit_breaker: {failure_threshold: 1000}\ndelivery: {max_attempts: 1}\nchannels:\n"
	for name, lines := range sections {
		text += fmt.Sprintf("  %s: {%s}\n", name, strings.Join(lines, ", "))
	}
	w.file.Write(text)
	return w.Node.ReloadConfig()
}

func (w *channelsHarness) submitEmail() {
	w.t.Helper()
	w.submittedIDs = append(w.submittedIDs,
		w.Node.MustSubmit(map[string]any{
			"channel": "email", "to": fmt.Sprintf("a%d@example.org", len(w.submittedIDs)), "subject": "s", "body": "b",
		}))
}

func (w *channelsHarness) acceptsEmailFromShop() bool {
	status, _ := w.Node.Request("POST", "/v1/messages",
		`{"channel":"email","from":"a@shop.example","to":"a@example.org","subject":"s","body":"b"}`)
	return status == http.StatusAccepted
}

// isListedAfter reports whether texts from the last recipient on WhatsApp leave it on the suppression list, and
// removes the entry.
func (w *channelsHarness) isListedAfter(texts ...string) bool {
	number := fmt.Sprintf("4915112345%03d", len(w.submittedIDs)-1)
	for _, text := range texts {
		time.Sleep(time.Second)
		body := fmt.Sprintf(`{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{
			"metadata":{"phone_number_id":"111"},
			"messages":[{"id":"%d","from":%q,"type":"text","text":{"body":%q}}]}}]}]}`,
			time.Now().Unix(), number, text)
		w.Node.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", body, "X-Hub-Signature-256",
			fakes.HubSignature("app", []byte(body)))
	}

	defer w.Node.Request("DELETE", "/v1/suppressions/+"+number, "")
	return strings.Contains(w.Node.MustGet("/v1/suppressions"), number)
}

func (w *channelsHarness) acceptsWhatsAppReply() bool {
	_, err := w.Node.Admin.PatchAccount(w.t.Context(), "acme",
		account.FieldChanges{CallbackURL: new("https://example.org/")})
	body := `{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{
		"metadata":{"phone_number_id":"111"},"messages":[{"id":"1","from":"4915112345678"}]}}]}]}`
	w.Node.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", body, "X-Hub-Signature-256",
		fakes.HubSignature("app", []byte(body)))
	_, resetErr := w.Node.Admin.PatchAccount(w.t.Context(), "acme", account.FieldChanges{CallbackURL: new("")})
	return err == nil && resetErr == nil && w.Node.Metric(`forebay_replies_total{outcome="accepted"}`) > 0
}

func (w *channelsHarness) rejectsWhatsAppToFrance() bool {
	status, _ := w.Node.Submit(`{"channel":"whatsapp","to":"+33612345678","body":"b"}`)
	return status == http.StatusUnprocessableEntity
}

func (w *channelsHarness) submitWhatsApp() {
	w.t.Helper()
	w.submittedIDs = append(w.submittedIDs,
		w.Node.MustSubmit(map[string]any{
			"channel": "whatsapp", "to": fmt.Sprintf("+4915112345%03d", len(w.submittedIDs)), "body": "b",
		}))
}

// channelDisabledCondition returns a function that submits the given body. The function reports
// whether the API rejected the message because the message's channel is not enabled.
func (w *channelsHarness) channelDisabledCondition(body string) func() bool {
	return func() bool {
		status, text := w.Node.Request("POST", "/v1/messages", body)
		return status == http.StatusUnprocessableEntity && strings.Contains(text, "not enabled")
	}
}

func (w *channelsHarness) whatsAppSecretAcceptedCondition(secret string) func() bool {
	return func() bool {
		const body = `{"object":"whatsapp_business_account","entry":[]}`
		mac := hmac.New(sha256.New, []byte(secret))
		mac.Write([]byte(body))
		status, _ := w.Node.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", body, "X-Hub-Signature-256",
			"sha256="+hex.EncodeToString(mac.Sum(nil)))
		return status == http.StatusOK
	}
}

func (w *channelsHarness) bounceSecretAcceptedCondition(secret string) func() bool {
	return func() bool {
		status, _ := w.Node.RequestWithoutDefaultHeaders("POST", "/hooks/email", "nothing", "Authorization",
			"Bearer "+secret, "Content-Type", "message/rfc822")
		return status == http.StatusOK
	}
}

func (w *channelsHarness) newSignedReportCheck(sign func(time.Time, string) []string) func() bool {
	return func() bool {
		header := sign(time.Now(), "[]")
		status, _ := w.Node.RequestWithoutDefaultHeaders("POST", "/hooks/email", "[]", header...)
		return status == http.StatusOK
	}
}

func (w *channelsHarness) newMailgunKeyCheck(key string) func() bool {
	body := fakes.MailgunReportBody(key, time.Now(), "a8ce0edb2dd8", `{"event":"opened"}`)
	return func() bool {
		status, _ := w.Node.RequestWithoutDefaultHeaders("POST", "/hooks/email", body, "Content-Type",
			"application/json")
		return status == http.StatusOK
	}
}

// mailboxPolledCondition returns a function that reports whether the node polls the IMAP mailbox at
// address. The mailbox is unreachable, so a poll shows up as an error in the node's status.
func (w *channelsHarness) mailboxPolledCondition(address string) func() bool {
	return func() bool {
		time.Sleep(4 * time.Second) // the interval at which mailboxes are polled
		s, err := w.Admin.Status(w.t.Context())
		return err == nil && slices.ContainsFunc(s.Channels, func(c dispatch.ChannelStats) bool {
			return strings.Contains(c.MailboxError, address)
		})
	}
}

// stopEmailChannel submits an email and waits until the email channel has stopped. The channel
// stops when the SMTP relay rejects the login.
func (w *channelsHarness) stopEmailChannel() {
	w.t.Helper()
	w.submitEmail()
	appliancetest.Eventually(w.t, time.Minute, "the channel has stopped", func() bool {
		s, err := w.Admin.Status(w.t.Context())
		return err == nil && slices.ContainsFunc(s.Channels, func(c dispatch.ChannelStats) bool {
			return strings.Contains(c.StopReason, "535")
		})
	})
	time.Sleep(time.Second) // Wait, so that the channel's rate limit does not delay the next attempt.
}

func (w *channelsHarness) whatsAppTokenAcceptedCondition(token string) func() bool {
	return func() bool {
		status, _ := w.Node.RequestWithoutDefaultHeaders("GET",
			"/hooks/whatsapp?hub.mode=subscribe&hub.challenge=word&hub.verify_token="+token, "")
		return status == http.StatusOK
	}
}

// usesOneConnection reports whether the node keeps at most one connection to the relay open at a
// time. To find out, it submits three emails while the relay is blocked.
func (w *channelsHarness) usesOneConnection() bool {
	for _, id := range w.submittedIDs {
		appliancetest.Eventually(w.t, time.Minute, id+" is sent or final", func() bool {
			v := w.Node.GetMessage(id)
			return v.Final || v.Status == "sent"
		})
	}
	appliancetest.Eventually(w.t, time.Minute, "earlier connections are closed", func() bool {
		w.relay.mu.Lock()
		defer w.relay.mu.Unlock()
		return len(w.relay.openConns) == 0
	})
	unblockAccept := make(chan struct{})
	w.relay.resetAndBlockUntilSignaled(unblockAccept)
	for range 3 {
		w.submitEmail()
	}
	time.Sleep(time.Second) // give the node time to open all the connections that it is allowed to open
	close(unblockAccept)
	appliancetest.Eventually(w.t, time.Minute, "all emails have arrived", func() bool {
		emails, _ := w.relay.usageStats()
		return emails == 3
	})
	_, peakConns := w.relay.usageStats()
	return peakConns == 1
}

// TestReloadAppliesEveryChannelConfigKey changes each configuration key under "channels" on a
// running node, one key at a time. It observes each change in the requests that the node sends to
// providers or accepts from providers. Every new key under "channels" must be added to this test.
func TestReloadAppliesEveryChannelConfigKey(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := newChannelsHarness(t)
		type keyChange struct {
			value         string
			triggerEffect func() // makes the key's effect observable; nil if no action is needed
			tookEffect    func() bool
		}
		isApplied := func(key, value string) func() bool {
			return func() bool {
				text, _ := w.AppliedConfigValue("channels." + key)
				return text == value
			}
		}
		cases := map[string]keyChange{
			"webhook.enabled": {"false", nil,
				w.channelDisabledCondition(`{"channel":"webhook","to":"https://example.org/","body":"b"}`)},
			"whatsapp.enabled": {"false", nil,
				w.channelDisabledCondition(`{"channel":"whatsapp","to":"+4915112345678","body":"b"}`)},
			"whatsapp.base_url": {w.graphAPIs[1].URL, w.submitWhatsApp,
				w.graphAPIs[1].requestReceivedCondition("/111/messages")},
			"whatsapp.api_version": {"v99.0", w.submitWhatsApp,
				w.graphAPIs[0].requestReceivedCondition("/v99.0/")},
			"whatsapp.phone_number_id": {`"222"`, w.submitWhatsApp,
				w.graphAPIs[0].requestReceivedCondition("/222/messages")},
			"whatsapp.access_token_file": {w.secretFile("another-token"), w.submitWhatsApp,
				w.graphAPIs[0].requestReceivedCondition("Bearer another-token")},
			"whatsapp.app_secret_file": {w.secretFile("another-app"), nil,
				w.whatsAppSecretAcceptedCondition("another-app")},
			"whatsapp.verify_token_file": {w.secretFile("another-verify"), nil,
				w.whatsAppTokenAcceptedCondition("another-verify")},
			"whatsapp.reply_account": {"acme", nil, w.acceptsWhatsAppReply},
			"whatsapp.replies.stop": {"[HALT]", w.submitWhatsApp,
				func() bool { return w.isListedAfter("halt") }},
			"whatsapp.replies.start": {"[GO]", w.submitWhatsApp,
				func() bool { return !w.isListedAfter("STOP", "go") }},
			"whatsapp.allowed_countries":   {"[DE]", nil, w.rejectsWhatsAppToFrance},
			"whatsapp.messages_per_second": {"77", nil, isApplied("whatsapp.messages_per_second", "77")},
			"whatsapp.unknown_outcome":     {"fail", nil, isApplied("whatsapp.unknown_outcome", "fail")},
			"email.unknown_outcome":        {"fail", nil, isApplied("email.unknown_outcome", "fail")},
			"email.enabled": {"false", nil,
				w.channelDisabledCondition(`{"channel":"email","to":"a@example.org","subject":"s","body":"b"}`)},
			"email.host": {"127.0.0.25", w.submitEmail,
				w.relayOnOtherHost.transcriptContainsFunc("MAIL FROM")},
			"email.port": {strconv.Itoa(w.relayOnOtherPort.port()), w.submitEmail,
				w.relayOnOtherPort.transcriptContainsFunc("MAIL FROM")},
			"email.tls": {"starttls", w.submitEmail, w.relay.transcriptContainsFunc("STARTTLS")},
			"email.username": {"another", w.submitEmail,
				w.relay.transcriptContainsFunc("login /another/password")},
			"email.password_file": {w.secretFile("another-password"), w.submitEmail,
				w.relay.transcriptContainsFunc("login /first/another-password")},
			"email.from": {"another@example.org", w.submitEmail,
				w.relay.transcriptContainsFunc("another@example.org")},
			"email.allowed_from": {"[shop.example]", nil, w.acceptsEmailFromShop},
			"email.helo_name": {"mail.example.org", w.submitEmail,
				w.relay.transcriptContainsFunc("EHLO mail.example.org")},
			"email.connections":        {"1", nil, w.usesOneConnection},
			"email.imap_address":       {"127.0.0.1:1", nil, w.mailboxPolledCondition("127.0.0.1:1")},
			"bounces.mailgun_key_file": {w.secretFile("mailgun"), nil, w.newMailgunKeyCheck("mailgun")},
			"bounces.resend_secret_file": {w.secretFile(fakes.ResendSecret), nil,
				w.newSignedReportCheck(fakes.ResendHeaders)},
			"bounces.sendgrid_key_file": {w.secretFile(fakes.SendGridKey()), nil,
				w.newSignedReportCheck(fakes.SendGridHeaders)},
			"bounces.secret_file": {w.secretFile("another-bounce"), nil,
				w.bounceSecretAcceptedCondition("another-bounce")},
			"email.messages_per_second": {"77", nil, isApplied("email.messages_per_second", "77")},
		}
		for _, l := range config.Config.LeafSettings(config.Config{}) {
			key, isChannelKey := strings.CutPrefix(l.Key, "channels.")
			if _, hasAppliedValue := w.AppliedConfigValue(l.Key); !isChannelKey || hasAppliedValue &&
				cases[key].tookEffect == nil || strings.HasPrefix(key, "email.oauth.") || key == "email.reply_to" {
				// Skip the keys that other tests cover, such as TestOAuthTokenIsCachedAndRefreshed
				// and TestProvidersFallBackAndServeOnlyAssignedAccounts.
				continue
			}
			c, ok := cases[key]
			if !ok {
				t.Errorf("%s: no test case checks that a change takes effect", l.Key)
				continue
			}
			w.reloadWith("", "")
			w.relay.resetAndBlockUntilSignaled(nil)
			if c.triggerEffect != nil {
				c.triggerEffect()
				time.Sleep(time.Second) // wait until the message is sent
			}
			// The effect must not be visible before the setting is changed, or the test would prove
			// nothing. This check is skipped for channels.email.connections. Instead, the end of
			// the test changes that setting again and checks that the effect disappears.
			if key != "email.connections" && c.tookEffect() {
				t.Errorf("%s: the expected effect is already visible before the change", l.Key)
			}
			if r := w.reloadWith(key, c.value); r.Outcome != reload.OutcomeApplied ||
				!slices.Contains(appliancetest.ChangedKeys(r.AppliedChanges), l.Key) {
				t.Errorf("%s to %s: %+v", l.Key, c.value, r)
				continue
			}
			if c.triggerEffect != nil {
				c.triggerEffect()
			}
			time.Sleep(time.Second)
			if !c.tookEffect() {
				t.Errorf("%s: the change to %s has no effect", l.Key, c.value)
			}
		}
		// Check the helper itself: with three connections allowed, usesOneConnection must return
		// false.
		w.reloadWith("email.connections", "3")
		if w.usesOneConnection() {
			t.Error("three connections are allowed, but the emails used only one")
		}
	})
}

// TestReloadRestartsStoppedChannel uses bad SMTP credentials to make the email channel stop. Queued
// emails must be sent as soon as the credentials are corrected. The test covers two ways of
// correcting the credentials: changing the password file and reloading, and rolling back the
// configuration.
func TestReloadRestartsStoppedChannel(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := newChannelsHarness(t)
		writePassword := func(text string) {
			must(t, "write the password", os.WriteFile(w.baseConfig["email.password_file"], []byte(text), 0o600))
		}
		checkSent := func(n int) {
			t.Helper()
			synctest.Wait()
			if emails, _ := w.relay.usageStats(); emails != n {
				t.Fatalf("got %d emails at the relay immediately after the change, want %d", emails, n)
			}
			// Wait until the email is recorded as sent. Until then, the node's status still shows
			// the channel as stopped.
			w.WaitForStatus(w.submittedIDs[n-1], "sent")
		}
		writePassword(badCredential)
		w.reloadWith("", "")
		w.stopEmailChannel()
		writePassword("right")
		goodReload := w.Node.ReloadConfig()
		checkSent(1)
		w.reloadWith("email.username", badCredential)
		w.stopEmailChannel()
		_, err := w.Admin.RollbackConfig(t.Context(), goodReload.Version)
		must(t, "roll back", err)
		checkSent(2)
	})
}
