package email

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// provider gives out tokens as RFC 6749 says: each refresh token is good once, and another comes with the token.
type provider struct {
	mu    sync.Mutex
	given int
	lives int // seconds
	fails int // the status with which it answers; 0 means none

	revoked bool // the last token
}

func (p *provider) good(token string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return token == fmt.Sprint("token-", p.given) && !p.revoked
}

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	w.Header().Set("Content-Type", "application/json")
	rightful := r.PostFormValue("grant_type") == "refresh_token" && r.PostFormValue("refresh_token") == fmt.Sprint("refresh-", p.given) ||
		r.PostFormValue("grant_type") == "client_credentials" && r.PostFormValue("scope") == "https://outlook.office365.com/.default"
	switch {
	case p.fails != 0:
		w.WriteHeader(p.fails)
	case r.Method != http.MethodPost || r.PostFormValue("client_id") != "client" || r.PostFormValue("client_secret") != "secret" || !rightful:
		w.WriteHeader(http.StatusBadRequest)
		fmt.Fprint(w, `{"error":"invalid_grant","error_description":"Token has been expired or revoked."}`)
	default:
		p.given++
		format := `{"access_token":"token-%d","token_type":"Bearer","expires_in":%d,"refresh_token":"refresh-%[1]d"}`
		if p.given%2 == 0 { // as Microsoft's older endpoints do
			format = strings.Replace(format, ":%d,", `:"%d",`, 1)
		}
		fmt.Fprintf(w, format, p.given, p.lives)
	}
}

// TestOAuth: a relay gets a token, the same one while it is good, and another before its end. What the provider
// refuses stops the channel in its words; what it can't answer now may pass.
func TestOAuth(t *testing.T) {
	for name, o := range map[string]OAuth{"refresh token": {RefreshToken: "refresh-0"}, "client": {Scope: "https://outlook.office365.com/.default"}} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				p := &provider{lives: 3600}
				endpoint := sim.NewServer(t, p)
				defer endpoint.Close()
				relay := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{ValidateToken: p.good}, nil, nil)
				config := configOf(relay)
				o.TokenURL, o.ClientID, o.ClientSecret = endpoint.URL, "client", "secret"
				config.Password, config.OAuth = "", o
				config.TokenTransport = &http.Transport{DialContext: sim.Dialer(t), DisableKeepAlives: true}
				c := newChannel(t, config)
				send := func(want string, tokens int) {
					t.Helper()
					c.closeIdle()
					r := message.Record{ID: message.RandomID(time.Now(), 1, message.Normal), Message: message.Message{Channel: message.ChannelEmail, To: "a@example.org", Subject: "s", Body: "b"}}
					_, err := c.Send(t.Context(), &sink.Delivery{Record: r})
					if got, f := outcomeOf(t, err); got != want || p.given != tokens {
						t.Errorf("%s (%v) with %d tokens, want %s with %d", got, f.Cause, p.given, want, tokens)
					}
				}
				send("sent", 1)
				p.lives = 30 // of the next
				send("sent", 1)
				time.Sleep(time.Hour - 30*time.Second)
				send("sent", 2)
				p.lives = 3600
				send("sent", 3)
				p.revoked = true
				send("channel_stopped", 3)
				p.revoked = false
				send("sent", 4)
				c.tokenSource.invalidate()
				p.fails = http.StatusServiceUnavailable
				send("temporary_failure", 4)
				p.fails = http.StatusUnauthorized
				send("channel_stopped", 4)
			})
		})
	}
}

// An endpoint that echoes the request must not get the client's secrets into an error.
func TestTokenErrorsOmitSecrets(t *testing.T) {
	for _, status := range []int{http.StatusOK, http.StatusBadRequest, http.StatusBadGateway} {
		sim.Run(t, func(t *testing.T) {
			endpoint := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if scope := r.PostFormValue("scope"); scope != "mail offline" {
					t.Errorf("the refresh request has the scope %q", scope)
				}
				w.WriteHeader(status)
				fmt.Fprint(w, "cannot handle ", r.PostForm)
			}))
			defer endpoint.Close()
			source := tokenSource{
				OAuth:     OAuth{TokenURL: endpoint.URL, Scope: "mail offline", ClientSecret: "hunter2", RefreshToken: "hunter3"},
				transport: &http.Transport{DialContext: sim.Dialer(t), DisableKeepAlives: true},
				lock:      make(chan struct{}, 1),
			}
			if _, err := source.token(t.Context()); err == nil || strings.Contains(err.Error(), "hunter") {
				t.Errorf("status %d: got %v, want an error without secrets", status, err)
			}
		})
	}
}
