package admin

import (
	"crypto/rand"
	"crypto/sha256"
	"maps"
	"net/http"
	"sync"
	"time"
)

// A browser that has shown a token gets a session in a cookie, so that a login survives a reload
// and is valid in every tab. Only requests from the page itself carry the cookie (SameSite), and no
// script can read it.
const (
	sessionCookie = "forebay_session"
	sessionTTL    = 24 * time.Hour // from the login; nothing prolongs it
	maxSessions   = 1000           // on this node; then the one that ends first makes room
)

// sessionStore are the logins at this node. They are only in memory, so nothing that is stored, backed
// up or logged can stand for one. After a restart, people log in again.
type sessionStore struct {
	mu sync.Mutex // guards open
	// byHash has who has logged in. A session ends early when nobody has its token any more.
	byHash map[[sha256.Size]byte]caller
}

// create returns the text of a new session, which only its browser has.
func (s *sessionStore) create(c caller) string {
	now, sessionID := time.Now(), rand.Text()
	c.sessionExpiresAt = now.Add(sessionTTL)
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.byHash, func(_ [sha256.Size]byte, session caller) bool {
		return !now.Before(session.sessionExpiresAt)
	})
	if len(s.byHash) >= maxSessions {
		s.evictOldestLocked()
	}
	if s.byHash == nil {
		s.byHash = map[[sha256.Size]byte]caller{}
	}
	s.byHash[sha256.Sum256([]byte(sessionID))] = c
	return sessionID
}

func (s *sessionStore) evictOldestLocked() {
	var oldest [sha256.Size]byte
	for key, session := range s.byHash {
		if oldestSession, found := s.byHash[oldest]; !found || session.sessionExpiresAt.Before(oldestSession.sessionExpiresAt) {
			oldest = key
		}
	}
	delete(s.byHash, oldest)
}

// lookup returns the session whose cookie a request has. ok is false if there is none, or if it has
// ended.
func (s *sessionStore) lookup(r *http.Request) (session caller, ok bool) {
	cookie, err := r.Cookie(sessionCookie)
	if err != nil {
		return session, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	session, ok = s.byHash[sha256.Sum256([]byte(cookie.Value))]
	return session, ok && time.Now().Before(session.sessionExpiresAt)
}

func (s *sessionStore) remove(r *http.Request) {
	if cookie, err := r.Cookie(sessionCookie); err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.byHash, sha256.Sum256([]byte(cookie.Value)))
	}
}

// login begins a session for a caller that shows a token (POST, from the page), or lets a browser
// that follows a link have the link's session (GET ?session=). A GET without that only says whether
// there is a session.
func (h *Handler) login(req *Request) (any, error) {
	linkSession := req.Query("session")
	if linkSession != "" {
		req.HTTP.Header.Set("Cookie", sessionCookie+"="+linkSession)
	}
	c, err := h.authenticateToken(req.HTTP, Operation{MinRole: RoleViewer})
	if req.HTTP.Method == http.MethodGet && (linkSession == "" || err != nil) {
		return map[string]bool{"admin": err == nil}, nil
	}
	if err != nil {
		return nil, err
	}
	req.caller = c
	switch {
	case linkSession != "":
		req.setSessionCookie(linkSession, int(time.Until(c.sessionExpiresAt)/time.Second))
		// The path is relative, as a proxy may have put the page below one of its own.
		req.w.Header().Set("Location", "./")
		req.Status = http.StatusSeeOther
	case c.sessionExpiresAt.IsZero(): // a session does not begin another one
		req.setSessionCookie(h.sessions.create(c), int(sessionTTL/time.Second))
	}
	return nil, nil
}

func (h *Handler) logout(req *Request) (any, error) {
	h.sessions.remove(req.HTTP)
	req.setSessionCookie("", -1)
	return nil, nil
}

// setSessionCookie sets a cookie without a path, so that browsers send it only to the place of the page,
// and not to its neighbours behind a proxy.
func (req *Request) setSessionCookie(value string, maxAge int) {
	http.SetCookie(req.w, &http.Cookie{Name: sessionCookie, Value: value, MaxAge: maxAge,
		HttpOnly: true, SameSite: http.SameSiteStrictMode, Secure: req.HTTP.TLS != nil})
}
