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

// logIn logs in with token and returns the session cookie as "name=value".
func logIn(t *testing.T, f *fixture, token string) string {
	t.Helper()
	got := serveRequest(f.OpsHandler(false), "POST", "/login", "", "Authorization", "Bearer "+token)
	cookies := got.Result().Cookies()
	if got.Code != 204 || len(cookies) != 1 || !cookies[0].HttpOnly || cookies[0].Path != "" ||
		cookies[0].SameSite != http.SameSiteStrictMode {
		t.Fatalf("login: %d, %v", got.Code, got.Header())
	}
	return cookies[0].Name + "=" + cookies[0].Value
}

// A browser would not store a Secure cookie from an unencrypted listener.
func TestSessionCookieIsSecureOnlyOverTLS(t *testing.T) {
	handler := newFixture(t).OpsHandler(false)
	for scheme, want := range map[string]bool{"http": false, "https": true} {
		got := serveRequest(handler, "POST", scheme+"://127.0.0.1:9090/login", "",
			"Authorization", "Bearer "+adminToken)
		if cookies := got.Result().Cookies(); len(cookies) != 1 || cookies[0].Secure != want {
			t.Errorf("%s: got the cookies %v, want one with Secure = %v", scheme, cookies, want)
		}
		got = serveRequest(handler, "POST", "/login", "",
			"Authorization", "Bearer "+adminToken, "Origin", scheme+"://127.0.0.1:9090")
		if got.Result().Cookies()[0].Secure != want {
			t.Errorf("%s at a proxy: got %v, want Secure = %v", scheme, got.Header(), want)
		}
	}
}

// forgeSession returns a fake session cookie value that is signed with the token's hash. Every
// backup contains that hash, so an attacker with a backup could make such a cookie. The server must
// therefore reject the cookie.
func forgeSession(token string) string {
	hash := HashToken(token)
	claim := fmt.Sprint(time.Now().Add(time.Hour).Unix(), ".") + base64.RawURLEncoding.EncodeToString([]byte("token"))
	mac := hmac.New(sha256.New, hash[:])
	mac.Write([]byte(claim))
	return claim + "." + base64.RawURLEncoding.EncodeToString(mac.Sum(nil))
}

// Logging in with a token sets an HttpOnly cookie. The cookie authenticates the browser until the
// user logs out or the token changes. Cross-origin requests cannot use the cookie to make changes.
func TestSessionCookieAuthenticatesUntilLogout(t *testing.T) {
	f := newFixture(t)
	send := func(method, target string, header ...string) *httptest.ResponseRecorder {
		return serveRequest(f.OpsHandler(false), method, target, "", header...)
	}
	if got := send("POST", "/login", "Authorization", "Bearer wrong"); got.Code != 401 ||
		got.Header().Get("Set-Cookie") != "" {
		t.Errorf("wrong token: got %d, %v, want 401 without a cookie", got.Code, got.Header())
	}
	session := logIn(t, f, adminToken)
	sessionCookie, value, _ := strings.Cut(session, "=")
	got := send("GET", "/login?session="+value)
	if got.Code != 303 || got.Header().Get("Location") != "./" || got.Result().Cookies()[0].Value != value {
		t.Errorf("login link: got %d, %v, want a redirect that sets the cookie", got.Code, got.Header())
	}
	hash := HashToken(adminToken)
	metricsBasicAuth := "Basic " + base64.StdEncoding.EncodeToString([]byte("x:"+metricsToken))
	for name, test := range map[string]struct {
		header       []string
		code         int
		wantLoggedIn string
	}{
		"session":       {[]string{"Cookie", session}, 202, "true"},
		"none":          {nil, 401, "false"},
		"forged":        {[]string{"Cookie", sessionCookie + "=" + forgeSession(adminToken)}, 401, "false"},
		"token hash":    {[]string{"Cookie", sessionCookie + "=" + string(hash[:])}, 401, "false"},
		"truncated":     {[]string{"Cookie", session[:len(session)-1]}, 401, "false"},
		"empty":         {[]string{"Cookie", sessionCookie + "="}, 401, "false"},
		"wrong token":   {[]string{"Cookie", session, "Authorization", "Bearer wrong"}, 401, "false"},
		"metrics token": {[]string{"Cookie", session, "Authorization", metricsBasicAuth}, 202, "true"},
		"other origin":  {[]string{"Cookie", session, "Origin", "http://a.test"}, 403, "true"},
		"replaced Host": {[]string{"Cookie", session, "Origin", "http://a.test", "Forebay-Page", "1"}, 202, "true"},
		"cross-origin":  {[]string{"Cookie", session, "Sec-Fetch-Site", "cross-site"}, 403, "true"},
	} {
		if got := send("POST", "/admin/v1/drain", test.header...); got.Code != test.code {
			t.Errorf("%s: POST /drain: got %d %s, want %d", name, got.Code, got.Body, test.code)
		}
		if got := send("GET", "/login", test.header...); !strings.Contains(got.Body.String(),
			`"admin":`+test.wantLoggedIn) {
			t.Errorf("%s: got %s, want %s", name, got.Body, test.wantLoggedIn)
		}
	}
	other := logIn(t, f, adminToken)
	if got := send("DELETE", "/login", "Cookie", session); got.Result().Cookies()[0].Value != "logged-out" {
		t.Errorf("logout: %v", got.Header())
	}
	remembered := []string{"Cookie", sessionCookie + "=logged-out", "Authorization", metricsBasicAuth}
	if got := send("GET", "/status.json", remembered...); got.Code != 401 {
		t.Errorf("a remembered password after logout: got %d, want 401", got.Code)
	}
	if got := send("POST", "/login", remembered...); got.Code != 204 {
		t.Errorf("login with a name after logout: got %d, want 204", got.Code)
	}
	if got := send("GET", "/login?session="+value); got.Code != 303 || len(got.Result().Cookies()) > 0 {
		t.Errorf("login link after logout: got %d, %v, want only a redirect", got.Code, got.Header())
	}
	for cookie, want := range map[string]int{session: 401, other: 200} { // only the session that logged out is invalid
		if got := send("GET", "/admin/v1/status", "Cookie", cookie); got.Code != want {
			t.Errorf("after logout: got %d, want %d", got.Code, want)
		}
	}
	f.operators = operatorList{{Role: RoleAdmin, TokenHash: HashToken("another")}}
	if got := send("GET", "/admin/v1/status", "Cookie", other); got.Code != 401 {
		t.Errorf("after the token was replaced: got %d, want 401", got.Code)
	}
	f.operators = nil
	if got := send("GET", "/admin/v1/status", "Cookie", other); got.Code != 403 {
		t.Errorf("after all tokens were removed: got %d, want 403", got.Code)
	}
	if log := f.logs.String(); strings.Contains(log, value) {
		t.Errorf("the log contains the session ID:\n%s", log)
	}
}

// A session expires one day after login. Using a session does not extend its lifetime and does not
// create a new session.
func TestSessionCannotBeExtended(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		session := logIn(t, f, adminToken)
		_, value, _ := strings.Cut(session, "=")
		time.Sleep(sessionTTL - time.Second)
		for _, resp := range []*httptest.ResponseRecorder{
			serveRequest(f.OpsHandler(false), "POST", "/login", "", "Cookie", session),
			serveRequest(f.OpsHandler(false), "GET", "/login?session="+value, ""),
		} {
			for _, cookie := range resp.Result().Cookies() {
				if cookie.Value != value || cookie.MaxAge > 1 {
					t.Errorf("the session was extended or replaced: %v", cookie)
				}
			}
		}
		for _, want := range []int{200, 401} {
			if got := serveRequest(f.OpsHandler(false), "GET", "/admin/v1/status", "", "Cookie",
				session); got.Code != want {
				t.Errorf("got %d, want %d", got.Code, want)
			}
			time.Sleep(time.Second)
		}
	})
}

func TestSessionCountIsBoundedForEachToken(t *testing.T) {
	s := &sessionStore{}
	bystander := s.create(caller{auditName: "anna", tokenHash: HashToken("anna")})
	for range maxSessions + 10 {
		s.create(caller{auditName: "x", tokenHash: HashToken("x")})
	}
	if len(s.byHash) != maxSessions+1 {
		t.Errorf("got %d sessions, want %d", len(s.byHash), maxSessions+1)
	}
	if _, ok := s.byHash[sha256.Sum256([]byte(bystander))]; !ok {
		t.Error("another token's session was evicted")
	}
}

func TestOnlyToolsGetBasicChallenge(t *testing.T) {
	handler := newFixture(t).OpsHandler(false)
	for client, test := range map[string]struct {
		header []string
		want   bool
	}{
		"wget":                {[]string{"Accept", "*/*"}, true},
		"Java":                {[]string{"Accept", "text/html, image/gif, image/jpeg"}, true},
		"PowerShell":          {[]string{"User-Agent", "Mozilla/5.0 PowerShell/7.4"}, true},
		"browser":             {[]string{"Sec-Fetch-Mode", "navigate"}, false},
		"browser without TLS": {[]string{"Accept-Language", "en"}, false},
	} {
		got := serveRequest(handler, "GET", "/metrics", "", test.header...)
		if got.Code != 401 || strings.Contains(fmt.Sprint(got.Header()), "Basic") != test.want {
			t.Errorf("%s: got %d, %v", client, got.Code, got.Header())
		}
	}
}

func TestLoginsOnTwoPortsOfOneHostUseDifferentCookies(t *testing.T) {
	handler, names := newFixture(t).OpsHandler(false), map[string]bool{}
	for _, host := range []string{"localhost", "localhost:8490", "localhost:8491"} {
		r, w := httptest.NewRequest("POST", "http://"+host+"/login", nil), httptest.NewRecorder()
		r.SetBasicAuth("anna", adminToken)
		handler.ServeHTTP(w, r)
		names[w.Result().Cookies()[0].Name] = true
	}
	if len(names) != 3 {
		t.Errorf("got the cookies %v, want 3", names)
	}
}
