package admin

import (
	"crypto/rand"
	"crypto/sha256"
	"maps"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"
)

// A browser that presents a token gets a session cookie, so that the login survives a page reload
// and applies to every tab. The cookie is sent only with same-site requests (SameSite=Strict) and
// cannot be read by scripts (HttpOnly).
const (
	sessionCookiePrefix = "forebay_session"
	sessionTTL          = 24 * time.Hour // from login; activity does not extend the session
	maxSessions         = 1000           // per token and node; beyond this, the oldest is evicted
)

// sessionCookieName includes the port, because a browser shares cookies among the ports of a host.
// Logins to two nodes through SSH tunnels would otherwise replace each other.
func sessionCookieName(r *http.Request) string {
	_, port, _ := net.SplitHostPort(r.Host) // empty for the default port
	return sessionCookiePrefix + port
}

// sessionStore holds this node's browser sessions. Sessions exist only in memory, so nothing that
// is stored, backed up or logged can be used to forge a session. Users have to log in again after a
// restart.
type sessionStore struct {
	mu sync.Mutex // guards byHash
	// byHash maps the SHA-256 hash of a session ID to the caller who logged in. Revoking the
	// caller's token invalidates the session early (see identifyCaller).
	byHash map[[sha256.Size]byte]caller
}

// create starts a session for c and returns the session ID. Only a hash of the ID is kept in s.
func (s *sessionStore) create(c caller) string {
	now, sessionID := time.Now(), rand.Text()
	c.sessionExpiresAt = now.Add(sessionTTL)
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.byHash, func(_ [sha256.Size]byte, session caller) bool {
		return !now.Before(session.sessionExpiresAt)
	})
	s.makeRoomLocked(c)
	if s.byHash == nil {
		s.byHash = map[[sha256.Size]byte]caller{}
	}
	s.byHash[sha256.Sum256([]byte(sessionID))] = c
	return sessionID
}

// makeRoomLocked evicts only a session of c's own token, so that nobody can log out the others.
func (s *sessionStore) makeRoomLocked(c caller) {
	var oldestHash [sha256.Size]byte
	count := 0
	for key, session := range s.byHash {
		if session.tokenHash != c.tokenHash {
			continue
		}
		if count == 0 || session.sessionExpiresAt.Before(s.byHash[oldestHash].sessionExpiresAt) {
			oldestHash = key
		}
		count++
	}
	if count >= maxSessions {
		delete(s.byHash, oldestHash)
	}
}

// lookup returns the session for the request's cookie. ok is false if there is no such session or
// it has expired.
func (s *sessionStore) lookup(r *http.Request) (session caller, ok bool) {
	cookie, err := r.Cookie(sessionCookieName(r))
	if err != nil {
		return session, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	session, ok = s.byHash[sha256.Sum256([]byte(cookie.Value))]
	return session, ok && time.Now().Before(session.sessionExpiresAt)
}

func (s *sessionStore) remove(r *http.Request) {
	if cookie, err := r.Cookie(sessionCookieName(r)); err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.byHash, sha256.Sum256([]byte(cookie.Value)))
	}
}

// loginState tells the status page what to show.
type loginState struct {
	Required bool `json:"required"`  // the caller may read nothing before logging in
	LoggedIn bool `json:"logged_in"` // the caller's credentials allow reading the status
	Admin    bool `json:"admin"`     // they also allow some admin operations
}

// getLogin returns the caller's loginState, unless the request is for a login link.
func (h *Handler) getLogin(req *Request, isTokenless bool) (any, error) {
	// The page must not ask for a token that would travel in clear text.
	if err := h.checkConnectionIsEncrypted(req.HTTP); err != nil {
		return nil, err
	}
	if sessionID := req.Query("session"); sessionID != "" {
		h.followLoginLink(req, sessionID)
		return nil, nil
	}
	c, err := h.authenticateToken(req.HTTP, Operation{MinRole: RoleMetrics})
	if err != nil {
		return loginState{Required: !isTokenless}, nil
	}
	return loginState{LoggedIn: true, Admin: c.role != RoleMetrics}, nil
}

// followLoginLink sets the cookie for an existing session, and redirects to the status page. If the
// session has ended, the page shows its form.
func (h *Handler) followLoginLink(req *Request, sessionID string) {
	req.HTTP.Header.Set("Cookie", sessionCookieName(req.HTTP)+"="+sessionID)
	if c, ok := h.sessions.lookup(req.HTTP); ok {
		req.caller = c
		req.setSessionCookie(sessionID, int(time.Until(c.sessionExpiresAt)/time.Second))
	}
	// Use a relative URL, because a reverse proxy may serve the page under a path prefix.
	req.w.Header().Set("Location", "./")
	req.ResponseStatus = http.StatusSeeOther
}

// login exchanges a token for a session.
func (h *Handler) login(req *Request) (any, error) {
	req.HTTP.Header.Del("Cookie") // a session must not be able to renew itself
	c, err := h.authenticateToken(req.HTTP, Operation{MinRole: RoleMetrics})
	if err != nil {
		return nil, err
	}
	req.caller = c
	req.setSessionCookie(h.sessions.create(c), int(sessionTTL/time.Second))
	return nil, nil
}

// logout ends the session. It leaves an invalid cookie until the browser is closed, which is as
// long as a browser resends a Basic auth password (see identifyCaller).
func (h *Handler) logout(req *Request) (any, error) {
	h.sessions.remove(req.HTTP)
	req.setSessionCookie("logged-out", 0)
	return nil, nil
}

// setSessionCookie sets the session cookie without a Path attribute. Browsers then send the cookie
// only to URLs under the status page's own path. Other applications behind the same reverse proxy
// do not receive it.
func (req *Request) setSessionCookie(value string, maxAge int) {
	r := req.HTTP
	// Behind a proxy that terminates TLS, only the origin shows the browser's scheme.
	isHTTPS := r.TLS != nil || strings.HasPrefix(r.Header.Get("Origin"), "https://")
	http.SetCookie(req.w, &http.Cookie{Name: sessionCookieName(r), Value: value, MaxAge: maxAge,
		HttpOnly: true, SameSite: http.SameSiteStrictMode, Secure: isHTTPS})
}
