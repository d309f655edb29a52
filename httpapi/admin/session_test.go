package admin

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// logIn returns the cookie that whoever shows a token gets.
func logIn(t *testing.T, w *world, token string) string {
	t.Helper()
	got := call(w.OpsHandler(false), "POST", "/login", "", "Authorization", "Bearer "+token)
	cookies := got.Result().Cookies()
	if got.Code != 204 || len(cookies) != 1 || !cookies[0].HttpOnly || cookies[0].Path != "" ||
		cookies[0].SameSite != http.SameSiteStrictMode {
		t.Fatalf("login: %d, %v", got.Code, got.Header())
	}
	return cookies[0].Name + "=" + cookies[0].Value
}

// forged is a session as the token's hash once signed them. Every backup has that hash.
func forged(token string) string {
	hash := HashToken(token)
	claim := fmt.Sprint(time.Now().Add(time.Hour).Unix(), ".") + base64.RawURLEncoding.EncodeToString([]byte("token"))
	mac := hmac.New(sha256.New, hash[:])
	mac.Write([]byte(claim))
	return claim + "." + base64.RawURLEncoding.EncodeToString(mac.Sum(nil))
}

// TestSession: who shows the token once is let in by a cookie that no script can read, until they
// log out or the token changes. Another site's page can change nothing with it.
func TestSession(t *testing.T) {
	w := newWorld(t)
	ask := func(method, target string, header ...string) *httptest.ResponseRecorder {
		return call(w.OpsHandler(false), method, target, "", header...)
	}
	if got := ask("POST", "/login", "Authorization", "Bearer wrong"); got.Code != 401 || got.Header().Get("Set-Cookie") != "" {
		t.Errorf("a wrong token: %d, %v", got.Code, got.Header())
	}
	session := logIn(t, w, secretToken)
	_, value, _ := strings.Cut(session, "=")
	got := ask("GET", "/login?session="+value)
	if got.Code != 303 || got.Header().Get("Location") != "./" || got.Result().Cookies()[0].Value != value {
		t.Errorf("a link that logs in: %d, %v", got.Code, got.Header())
	}
	hash := HashToken(secretToken)
	reading := "Basic " + base64.StdEncoding.EncodeToString([]byte("x:"+readingToken))
	for name, test := range map[string]struct {
		header []string
		code   int
		inside string
	}{
		"session":       {[]string{"Cookie", session}, 202, "true"},
		"none":          {nil, 401, "false"},
		"forged":        {[]string{"Cookie", sessionCookie + "=" + forged(secretToken)}, 401, "false"},
		"the hash":      {[]string{"Cookie", sessionCookie + "=" + string(hash[:])}, 401, "false"},
		"a cut one":     {[]string{"Cookie", session[:len(session)-1]}, 401, "false"},
		"an empty one":  {[]string{"Cookie", sessionCookie + "="}, 401, "false"},
		"wrong token":   {[]string{"Cookie", session, "Authorization", "Bearer wrong"}, 401, "false"},
		"reading token": {[]string{"Cookie", session, "Authorization", reading}, 202, "true"},
		"another site":  {[]string{"Cookie", session, "Sec-Fetch-Site", "cross-site"}, 403, "true"},
	} {
		if got := ask("POST", "/admin/v1/drain", test.header...); got.Code != test.code {
			t.Errorf("%s: a change: %d %s, want %d", name, got.Code, got.Body, test.code)
		}
		if got := ask("GET", "/login", test.header...); got.Body.String() != `{"admin":`+test.inside+"}\n" {
			t.Errorf("%s: got %s, want %s", name, got.Body, test.inside)
		}
	}
	other := logIn(t, w, secretToken)
	if got := ask("DELETE", "/login", "Cookie", session); got.Result().Cookies()[0].MaxAge >= 0 {
		t.Errorf("logout: %v", got.Header())
	}
	for cookie, want := range map[string]int{session: 401, other: 200} { // somebody may have kept it
		if got := ask("GET", "/admin/v1/status", "Cookie", cookie); got.Code != want {
			t.Errorf("after a logout: %d, want %d", got.Code, want)
		}
	}
	w.tokens = tokens{{Role: RoleAdmin, TokenHash: HashToken("another")}}
	if got := ask("GET", "/admin/v1/status", "Cookie", other); got.Code != 401 {
		t.Errorf("with the token before: %d", got.Code)
	}
	w.tokens = nil
	if got := ask("GET", "/admin/v1/status", "Cookie", other); got.Code != 403 {
		t.Errorf("without any token: %d", got.Code)
	}
	if log := w.logs.String(); strings.Contains(log, value) {
		t.Errorf("the log has the session:\n%s", log)
	}
}

// TestSessionEndsForGood: a session lasts for a day, whatever it is used for.
func TestSessionEndsForGood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		session := logIn(t, w, secretToken)
		_, value, _ := strings.Cut(session, "=")
		time.Sleep(sessionTTL - time.Second)
		for _, again := range []*httptest.ResponseRecorder{
			call(w.OpsHandler(false), "POST", "/login", "", "Cookie", session),
			call(w.OpsHandler(false), "GET", "/login?session="+value, ""),
		} {
			for _, cookie := range again.Result().Cookies() {
				if cookie.Value != value || cookie.MaxAge > 1 {
					t.Errorf("a session has begun %v", cookie)
				}
			}
		}
		for _, want := range []int{200, 401} {
			if got := call(w.OpsHandler(false), "GET", "/admin/v1/status", "", "Cookie", session); got.Code != want {
				t.Errorf("got %d, want %d", got.Code, want)
			}
			time.Sleep(time.Second)
		}
	})
}

// TestManySessions: they take bounded memory. Those that end first make room.
func TestManySessions(t *testing.T) {
	s := &sessionStore{}
	for range maxSessions + 10 {
		s.create(caller{actor: "x", tokenHash: HashToken("x")})
	}
	if len(s.byHash) != maxSessions {
		t.Errorf("%d sessions are open, want %d", len(s.byHash), maxSessions)
	}
}
