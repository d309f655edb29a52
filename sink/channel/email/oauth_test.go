package email

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// fakeTokenEndpoint issues access tokens according to RFC 6749. Each refresh token can be used only
// once, and every response includes a new refresh token.
type fakeTokenEndpoint struct {
	mu              sync.Mutex
	issuedCount     int
	lifetimeSeconds int // lifetime of newly issued tokens
	failStatus      int // if not 0, every request fails with this status

	latestTokenRevoked bool
}

func (p *fakeTokenEndpoint) isValid(token string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return token == fmt.Sprint("token-", p.issuedCount) && !p.latestTokenRevoked
}

func (p *fakeTokenEndpoint) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	w.Header().Set("Content-Type", "application/json")
	validGrant := r.PostFormValue("grant_type") == "refresh_token" &&
		r.PostFormValue("refresh_token") == fmt.Sprint("refresh-", p.issuedCount) ||
		r.PostFormValue("grant_type") == "client_credentials" &&
			r.PostFormValue("scope") == "https://outlook.office365.com/.default"
	switch {
	case p.failStatus != 0:
		w.WriteHeader(p.failStatus)
	case r.Method != http.MethodPost || r.PostFormValue("client_id") != "client" ||
		r.PostFormValue("client_secret") != "secret" || !validGrant:
		w.WriteHeader(http.StatusBadRequest)
		fmt.Fprint(w, `{"error":"invalid_grant","error_description":"Token has been expired or revoked."}`)
	default:
		p.issuedCount++
		format := `{"access_token":"token-%d","token_type":"Bearer","expires_in":%d,"refresh_token":"refresh-%[1]d"}`
		if p.issuedCount%2 == 0 { // send expires_in as a string, as Microsoft's older token endpoints do
			format = strings.Replace(format, ":%d,", `:"%d",`, 1)
		}
		fmt.Fprintf(w, format, p.issuedCount, p.lifetimeSeconds)
	}
}

// The channel reuses a valid access token, and replaces the token before it expires. If the OAuth
// server rejects the token request, the channel stops. A 5xx response from the OAuth server is only
// a temporary failure.
func TestOAuthTokenIsCachedAndRefreshed(t *testing.T) {
	for name, o := range map[string]OAuth{
		"refresh token": {RefreshToken: "refresh-0"}, "client": {Scope: "https://outlook.office365.com/.default"},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				p := &fakeTokenEndpoint{lifetimeSeconds: 3600}
				endpoint := sim.NewServer(t, p)
				defer endpoint.Close()
				relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{ValidateToken: p.isValid}, nil, nil)
				config := configFor(relay)
				o.TokenURL, o.ClientID, o.ClientSecret = endpoint.URL, "client", "secret"
				config.Password, config.OAuth = "", o
				config.OAuthTokenTransport = &http.Transport{DialContext: sim.Dialer(t), DisableKeepAlives: true}
				c := newTestChannel(t, config)
				send := func(want string, wantIssued int) {
					t.Helper()
					c.closeIdleConns()
					r := message.Record{
						ID: message.RandomID(time.Now(), 1, message.Normal),
						Message: message.Message{
							Channel: message.ChannelEmail, To: "a@example.org", Subject: "s", Body: "b",
						},
					}
					_, err := c.Send(t.Context(), &sink.Delivery{Record: r})
					if got, f := outcomeOf(t, err); got != want || p.issuedCount != wantIssued {
						t.Errorf("got %s (%v) with %d tokens issued, want %s with %d",
							got, f.Cause, p.issuedCount, want, wantIssued)
					}
				}
				send("sent", 1)
				p.lifetimeSeconds = 30 // applies to the next token issued
				send("sent", 1)
				time.Sleep(time.Hour - 30*time.Second)
				send("sent", 2)
				p.lifetimeSeconds = 3600
				send("sent", 3)
				p.latestTokenRevoked = true
				send("channel_stopped", 3)
				p.latestTokenRevoked = false
				send("sent", 4)
				c.tokenSource.invalidateCachedToken()
				p.failStatus = http.StatusServiceUnavailable
				send("temporary_failure", 4)
				p.failStatus = http.StatusUnauthorized
				send("channel_stopped", 4)
			})
		})
	}
}

// Errors must not contain the client's secrets, even if the token endpoint echoes the request.
func TestOAuthTokenErrorsOmitSecrets(t *testing.T) {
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
				OAuth: OAuth{
					TokenURL: endpoint.URL, Scope: "mail offline", ClientSecret: "hunter2", RefreshToken: "hunter3",
				},
				transport: &http.Transport{DialContext: sim.Dialer(t), DisableKeepAlives: true},
				lock:      make(chan struct{}, 1),
			}
			if _, err := source.token(t.Context()); err == nil || strings.Contains(err.Error(), "hunter") {
				t.Errorf("status %d: got %v, want an error without secrets", status, err)
			}
		})
	}
}

func TestUnreachableTokenEndpointIsNotQuoted(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		endpoint := sim.NewServer(t, http.NotFoundHandler())
		endpoint.Close()
		source := tokenSource{
			OAuth:     OAuth{TokenURL: endpoint.URL + "/token?key=hunter2"},
			transport: &http.Transport{DialContext: sim.Dialer(t)},
			lock:      make(chan struct{}, 1),
		}
		_, err := source.token(t.Context())
		if err == nil || strings.Contains(err.Error(), "hunter") {
			t.Errorf("got %v, want an error without the URL", err)
		}
	})
}
