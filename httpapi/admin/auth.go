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
	RoleMetrics  = "metrics"
	RoleViewer   = "viewer"
	RoleOperator = "operator"
	RoleAdmin    = "admin"
	RoleBilling  = "billing"
)

var Roles = []struct{ Name, Permissions string }{
	{RoleMetrics, "may only read the status page, /status.json and /metrics"},
	{RoleViewer, "may only read: messages, accounts, the configuration"},
	{RoleOperator, "may only read, cancel and requeue messages, test senders, force breakers, " +
		"enable endpoints and take addresses off suppression lists"},
	{RoleAdmin, "may do everything"},
	{RoleBilling, "may only read and change accounts and plans, and read and revoke keys"},
}

func roleRank(role string) int {
	return slices.IndexFunc(Roles, func(r struct{ Name, Permissions string }) bool {
		return r.Name == role
	})
}

// IsRole reports whether there is a role of this name.
func IsRole(name string) bool { return roleRank(name) >= 0 }

// Allows reports whether a role may use the operation. A role that is not known may use nothing.
func (o Operation) Allows(role string) bool {
	if role == RoleBilling {
		return o.AllowBilling
	}
	return IsRole(o.MinRole) && roleRank(role) >= roleRank(o.MinRole)
}

// HashToken returns the hash that is stored of a token. White space around the token does not count.
// Without a token, the hash is zero.
func HashToken(token string) account.Hash {
	token = strings.TrimSpace(token)
	if token == "" {
		return account.Hash{}
	}
	return sha256.Sum256([]byte(token))
}

type actorKey struct{}

func WithActor(ctx context.Context, actor string) context.Context {
	return context.WithValue(ctx, actorKey{}, actor)
}

const headerPerson = "Forebay-Person" // see Client.Person

var loginNamePattern = regexp.MustCompile(`^[\w.@-]{1,64}$`)

// caller is who makes a request.
type caller struct {
	actor            string // for the log
	role             string
	tokenHash        account.Hash // zero on the admin socket
	sessionExpiresAt time.Time    // when the caller's session ends; zero if a token was shown
}

// authenticatePeer accepts every caller that the kernel has named.
func authenticatePeer(r *http.Request, _ Operation) (caller, error) {
	if actor, ok := r.Context().Value(actorKey{}).(string); ok {
		// With sudo, the kernel says root. Who that was is the caller's word, and comes second.
		if person := r.Header.Get(headerPerson); loginNamePattern.MatchString(person) {
			actor += " for " + person
		}
		return caller{actor: actor, role: RoleAdmin}, nil
	}
	return caller{}, problem.New(problem.Forbidden, "the kernel does not say who is calling")
}

// authenticateToken is the authenticator for TCP, where each operator has a token.
func (h *Handler) authenticateToken(r *http.Request, op Operation) (caller, error) {
	var err error
	operators := h.cfg.Operators()
	c, known := h.identifyCaller(operators, r)
	switch {
	case len(operators) == 0:
		err = problem.New(problem.Forbidden,
			"nobody has a token yet; create one on that machine: `forebay token create NAME`")
	case !known:
		err = problem.New(problem.Unauthenticated,
			"a valid token is needed: `forebay token create NAME` creates one; without a token, "+
				"use http://127.0.0.1 or http://localhost on the appliance's machine, and no proxy")
	case !op.Allows(c.role):
		err = problem.New(problem.Forbidden, "this token "+describeRole(c.role))
	}
	return c, err
}

// describeRole says what a role may do.
func describeRole(role string) string {
	if !IsRole(role) {
		return "has the unknown role " + strconv.Quote(role) + ", which allows nothing"
	}
	return Roles[roleRank(role)].Permissions
}

// identifyCaller returns the operator whose token a request has, if there is one: as a bearer token, as
// the password of any user, or as a session. The user's name is not verified; it only follows the
// token's name in parentheses. Two Authorization headers count as none, as a proxy might go by the
// other one. But a session counts beside a password: browsers add by themselves the password that
// has opened the page.
func (h *Handler) identifyCaller(operators []account.Operator, r *http.Request) (c caller, known bool) {
	user, token, isBasicAuth := r.BasicAuth()
	authHeaderCount := len(r.Header["Authorization"])
	if !isBasicAuth {
		token = httpapi.BearerToken(r.Header)
	}
	session, hasSession := h.sessions.lookup(r)
	sum := sha256.Sum256([]byte(token))
	for i := range operators {
		o := &operators[i]
		if hasSession && (isBasicAuth || authHeaderCount == 0) && session.tokenHash == o.TokenHash {
			session.role = o.Role
			return session, true
		}
		if authHeaderCount == 1 && subtle.ConstantTimeCompare(sum[:], o.TokenHash[:]) == 1 {
			c, known = caller{actor: o.Name, role: o.Role, tokenHash: o.TokenHash}, true
			if user != "" {
				c.actor += "(" + user[:min(len(user), 64)] + ")"
			}
		}
	}
	return c, known
}

// isLocalRequest reports whether a request can only come from somebody who sits at this machine, given
// that the listener is on loopback. Its Host must be a name that every browser takes for this
// machine (RFC 6761, section 6.3), as another site's name may have been made to resolve to
// 127.0.0.1 (DNS rebinding). And no proxy may have passed it on, whose clients can be anywhere.
func isLocalRequest(r *http.Request) bool {
	peer, _, err := net.SplitHostPort(r.RemoteAddr)
	return err == nil && isLoopbackHost(peer) && isLoopbackHost(stripPort(r.Host)) && !isProxied(r)
}

func stripPort(address string) string {
	if name, _, err := net.SplitHostPort(address); err == nil {
		return name
	}
	return strings.Trim(address, "[]")
}

func isLoopbackHost(name string) bool {
	name = strings.ToLower(strings.TrimSuffix(name, "."))
	if name == "localhost" || strings.HasSuffix(name, ".localhost") {
		return true
	}
	ip, err := netip.ParseAddr(name)
	return err == nil && ip.Unmap().IsLoopback()
}

// isProxied reports whether a request shows signs of a proxy: its fields, or HTTP/1.0, which nginx
// speaks unless it is told otherwise, and no browser or scraper does.
func isProxied(r *http.Request) bool {
	for name := range r.Header {
		isProxyHeader := slices.Contains([]string{"Forwarded", "Via", "X-Real-Ip"}, name)
		if isProxyHeader || strings.HasPrefix(name, "X-Forwarded") {
			return true
		}
	}
	return !r.ProtoAtLeast(1, 1)
}
