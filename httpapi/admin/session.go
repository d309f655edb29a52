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
	sessionLife   = 24 * time.Hour // from the login; nothing prolongs it
	maxSessions   = 1000           // on this node; then the one that ends first makes room
)

// sessions are the logins at this node. They are only in memory, so nothing that is stored, backed
// up or logged can stand for one. After a restart, people log in again.
type sessions struct {
	mu sync.Mutex // guards open
	// open has who has logged in. A session ends early when nobody has its token any more.
	open map[[sha256.Size]byte]caller
}

// begin returns the text of a new session, which only its browser has.
func (s *sessions) begin(by caller) string {
	now, text := time.Now(), rand.Text()
	by.ends = now.Add(sessionLife)
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.open, func(_ [sha256.Size]byte, one caller) bool {
		return !now.Before(one.ends)
	})
	if len(s.open) >= maxSessions {
		s.dropOldestLocked()
	}
	if s.open == nil {
		s.open = map[[sha256.Size]byte]caller{}
	}
	s.open[sha256.Sum256([]byte(text))] = by
	return text
}

func (s *sessions) dropOldestLocked() {
	var oldest [sha256.Size]byte
	for key, one := range s.open {
		if first, any := s.open[oldest]; !any || one.ends.Before(first.ends) {
			oldest = key
		}
	}
	delete(s.open, oldest)
}

// of returns the session whose cookie a request has. ok is false if there is none, or if it has
// ended.
func (s *sessions) of(r *http.Request) (one caller, ok bool) {
	cookie, err := r.Cookie(sessionCookie)
	if err != nil {
		return one, false
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	one, ok = s.open[sha256.Sum256([]byte(cookie.Value))]
	return one, ok && time.Now().Before(one.ends)
}

func (s *sessions) end(r *http.Request) {
	if cookie, err := r.Cookie(sessionCookie); err == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.open, sha256.Sum256([]byte(cookie.Value)))
	}
}

// login begins a session for a caller that shows a token (POST, from the page), or lets a browser
// that follows a link have the link's session (GET ?session=). A GET without that only says whether
// there is a session.
func (h *Handler) login(x *Request) (any, error) {
	link := x.Query("session")
	if link != "" {
		x.HTTP.Header.Set("Cookie", sessionCookie+"="+link)
	}
	by, err := h.caller(x.HTTP, Operation{Role: Look})
	if x.HTTP.Method == http.MethodGet && (link == "" || err != nil) {
		return map[string]bool{"admin": err == nil}, nil
	}
	if err != nil {
		return nil, err
	}
	x.by = by
	switch {
	case link != "":
		x.setSession(link, int(time.Until(by.ends)/time.Second))
		// The path is relative, as a proxy may have put the page below one of its own.
		x.w.Header().Set("Location", "./")
		x.Status = http.StatusSeeOther
	case by.ends.IsZero(): // a session does not begin another one
		x.setSession(h.sessions.begin(by), int(sessionLife/time.Second))
	}
	return nil, nil
}

func (h *Handler) logout(x *Request) (any, error) {
	h.sessions.end(x.HTTP)
	x.setSession("", -1)
	return nil, nil
}

// setSession sets a cookie without a path, so that browsers send it only to the place of the page,
// and not to its neighbours behind a proxy.
func (x *Request) setSession(value string, seconds int) {
	http.SetCookie(x.w, &http.Cookie{Name: sessionCookie, Value: value, MaxAge: seconds,
		HttpOnly: true, SameSite: http.SameSiteStrictMode, Secure: x.HTTP.TLS != nil})
}
