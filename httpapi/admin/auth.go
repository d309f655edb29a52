package admin

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"net"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// The roles. Each of them but Billing may also do what the ones before it may.
const (
	Watch      = "metrics"
	Look       = "viewer"
	Operate    = "operator"
	Administer = "admin"
	Billing    = "billing"
)

var Roles = []struct{ Name, May string }{
	{Watch, "may only read the status page, /status.json and /metrics"},
	{Look, "may only read: messages, accounts, the configuration"},
	{Operate, "may only read, cancel and requeue messages, test senders, force breakers, " +
		"enable endpoints and take addresses off suppression lists"},
	{Administer, "may do everything"},
	{Billing, "may only read and change accounts and plans, and read and revoke keys"},
}

func rank(role string) int {
	return slices.IndexFunc(Roles, func(r struct{ Name, May string }) bool {
		return r.Name == role
	})
}

// IsRole reports whether there is a role of this name.
func IsRole(name string) bool { return rank(name) >= 0 }

// Allows reports whether a role may use the operation. A role that is not known may use nothing.
func (o Operation) Allows(role string) bool {
	if role == Billing {
		return o.Billing
	}
	return IsRole(o.Role) && rank(role) >= rank(o.Role)
}

// TokenOf returns the hash that is stored of a token. White space around the token does not count.
// Without a token, the hash is zero.
func TokenOf(text string) account.Hash {
	text = strings.TrimSpace(text)
	if text == "" {
		return account.Hash{}
	}
	return sha256.Sum256([]byte(text))
}

type actorKey struct{}

func WithActor(ctx context.Context, actor string) context.Context {
	return context.WithValue(ctx, actorKey{}, actor)
}

const headerPerson = "Forebay-Person" // see Client.Person

var loginName = regexp.MustCompile(`^[\w.@-]{1,64}$`)

// caller is who makes a request.
type caller struct {
	actor string // for the log
	role  string
	token account.Hash // zero on the admin socket
	ends  time.Time    // when the caller's session ends; zero if a token was shown
}

// peerOnly accepts every caller that the kernel has named.
func peerOnly(r *http.Request, _ Operation) (caller, error) {
	if actor, ok := r.Context().Value(actorKey{}).(string); ok {
		// With sudo, the kernel says root. Who that was is the caller's word, and comes second.
		if person := r.Header.Get(headerPerson); loginName.MatchString(person) {
			actor += " for " + person
		}
		return caller{actor: actor, role: Administer}, nil
	}
	return caller{}, problem.New(problem.Forbidden, "the kernel does not say who is calling")
}

// caller is the authenticator for TCP, where each operator has a token.
func (h *Handler) caller(r *http.Request, op Operation) (caller, error) {
	var err error
	list := h.cfg.Operators()
	by, known := h.recognize(list, r)
	switch {
	case len(list) == 0:
		err = problem.New(problem.Forbidden,
			"nobody has a token yet; create one on that machine: `forebay token create NAME`")
	case !known:
		err = problem.New(problem.Unauthenticated,
			"a valid token is needed: `forebay token create NAME` creates one; without a token, "+
				"use http://127.0.0.1 or http://localhost on the appliance's machine, and no proxy")
	case !op.Allows(by.role):
		err = problem.New(problem.Forbidden, "this token "+allowed(by.role))
	}
	return by, err
}

// allowed says what a role may do.
func allowed(role string) string {
	if !IsRole(role) {
		return "has the unknown role " + strconv.Quote(role) + ", which allows nothing"
	}
	return Roles[rank(role)].May
}

// recognize returns the operator whose token a request has, if there is one: as a bearer token, as
// the password of any user, or as a session. The user's name is not verified; it only follows the
// token's name in parentheses. Two Authorization headers count as none, as a proxy might go by the
// other one. But a session counts beside a password: browsers add by themselves the password that
// has opened the page.
func (h *Handler) recognize(all []account.Operator, r *http.Request) (by caller, known bool) {
	user, text, basic := r.BasicAuth()
	headers := len(r.Header["Authorization"])
	if !basic {
		text = httpapi.Bearer(r.Header)
	}
	open, has := h.sessions.of(r)
	sum := sha256.Sum256([]byte(text))
	for i := range all {
		o := &all[i]
		if has && (basic || headers == 0) && open.token == o.TokenHash {
			open.role = o.Role
			return open, true
		}
		if headers == 1 && subtle.ConstantTimeCompare(sum[:], o.TokenHash[:]) == 1 {
			by, known = caller{actor: o.Name, role: o.Role, token: o.TokenHash}, true
			if user != "" {
				by.actor += "(" + user[:min(len(user), 64)] + ")"
			}
		}
	}
	return by, known
}

// atMachine reports whether a request can only come from somebody who sits at this machine, given
// that the listener is on loopback. Its Host must be a name that every browser takes for this
// machine (RFC 6761, section 6.3), as another site's name may have been made to resolve to
// 127.0.0.1 (DNS rebinding). And no proxy may have passed it on, whose clients can be anywhere.
func atMachine(r *http.Request) bool {
	peer, _, err := net.SplitHostPort(r.RemoteAddr)
	return err == nil && isLocal(peer) && isLocal(hostOf(r.Host)) && !proxied(r)
}

func hostOf(address string) string {
	if name, _, err := net.SplitHostPort(address); err == nil {
		return name
	}
	return strings.Trim(address, "[]")
}

func isLocal(name string) bool {
	name = strings.ToLower(strings.TrimSuffix(name, "."))
	if name == "localhost" || strings.HasSuffix(name, ".localhost") {
		return true
	}
	ip, err := netip.ParseAddr(name)
	return err == nil && ip.Unmap().IsLoopback()
}

// proxied reports whether a request shows signs of a proxy: its fields, or HTTP/1.0, which nginx
// speaks unless it is told otherwise, and no browser or scraper does.
func proxied(r *http.Request) bool {
	for name := range r.Header {
		known := slices.Contains([]string{"Forwarded", "Via", "X-Real-Ip"}, name)
		if known || strings.HasPrefix(name, "X-Forwarded") {
			return true
		}
	}
	return !r.ProtoAtLeast(1, 1)
}
