package admin

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"maps"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/access"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// Roles that a token can have. The roles from RoleMetrics to RoleAdmin form a hierarchy, in which
// each role includes the permissions of the roles declared before it. RoleBilling and RoleSupport
// are outside this hierarchy (see Operation.Allows).
const (
	RoleMetrics  = "metrics"
	RoleViewer   = "viewer"
	RoleOperator = "operator"
	RoleAdmin    = "admin"
	RoleBilling  = "billing"
	RoleSupport  = "support"
)

// Roles lists every role in rank order, with a description of its permissions. The descriptions
// appear in 403 responses and in the help of `forebay token create`.
var Roles = []struct{ Name, Permissions string }{
	{RoleMetrics, "may only read the status page, /status.json and /metrics"},
	{RoleViewer, "may only read: messages without their content, accounts, the configuration"},
	{RoleOperator, "may only do what a viewer may, cancel and resend messages, test providers, " +
		"force circuit breakers, enable endpoints and remove addresses from suppression lists"},
	{RoleAdmin, "may do everything"},
	{RoleBilling, "may only read and change accounts and plans, read usage, and read and revoke " +
		"keys"},
	{RoleSupport, "may only read the status page, find messages, resend one at a time and lift " +
		"suppressions that a bounce caused"},
}

// roleRank returns the index of role in Roles, or -1 if the role is unknown.
func roleRank(role string) int {
	return slices.IndexFunc(Roles, func(r struct{ Name, Permissions string }) bool {
		return r.Name == role
	})
}

// IsKnownRole reports whether name is a known role.
func IsKnownRole(name string) bool { return roleRank(name) >= 0 }

// Allows reports whether role may use the operation. An unknown role may not use any operation.
func (o Operation) Allows(role string) bool {
	switch role {
	case RoleBilling:
		return o.AllowBillingRole
	case RoleSupport:
		return o.AllowSupportRole || o.MinRole == RoleMetrics
	}
	return IsKnownRole(o.MinRole) && roleRank(role) >= roleRank(o.MinRole)
}

// RoleNames returns MinRole, followed by the roles outside the hierarchy that are allowed too.
func (o Operation) RoleNames() []string {
	names := []string{o.MinRole}
	for _, role := range []string{RoleBilling, RoleSupport} {
		if o.Allows(role) {
			names = append(names, role)
		}
	}
	return names
}

// callerByRole maps each role to the caller that represents the role in access rules.
var callerByRole = map[string]access.Callers{
	RoleMetrics:  access.MetricsRole,
	RoleViewer:   access.ViewerRole,
	RoleOperator: access.OperatorRole,
	RoleAdmin:    access.AdminRole,
	RoleBilling:  access.BillingRole,
	RoleSupport:  access.SupportRole,
}

// AccessRule returns the access rule that the operation's roles and inputs declare. An operation
// that needs confirmation also accepts ConfirmParameter.
func (o Operation) AccessRule() access.Rule {
	rule := access.Rule{Body: o.Body, Query: o.Query, Headers: o.Headers}
	for role, caller := range callerByRole {
		if o.Allows(role) {
			rule.Callers |= caller
		}
	}
	if o.NeedsConfirmation {
		rule.Query = access.Inputs{ConfirmParameter: access.AnyRole}
		maps.Copy(rule.Query, o.Query)
	}
	return rule
}

// HashToken returns the SHA-256 hash under which a token is stored. Leading and trailing whitespace
// is ignored. An empty token yields the zero hash.
func HashToken(token string) account.SecretHash {
	token = strings.TrimSpace(token)
	if token == "" {
		return account.SecretHash{}
	}
	return sha256.Sum256([]byte(token))
}

type actorContextKey struct{}

// WithActor returns a context that identifies the caller of a request on the admin socket.
// SocketHandler grants that caller the admin role.
func WithActor(ctx context.Context, actor string) context.Context {
	return context.WithValue(ctx, actorContextKey{}, actor)
}

// headerOnBehalfOf is the header that names the user who ran a command through sudo. See
// Client.OnBehalfOfUser.
const headerOnBehalfOf = "Forebay-On-Behalf-Of"

var loginNamePattern = regexp.MustCompile(`^[\w.@-]{1,64}$`)

// caller is the authenticated identity behind a request.
type caller struct {
	auditName        string // the caller's name in log output and the audit log
	role             string
	tokenHash        account.SecretHash // zero if the request arrived on the admin socket
	sessionExpiresAt time.Time          // zero if the request carried a token instead of a session
}

// authenticatePeer is the authenticator for the admin socket. It grants the admin role to every
// caller whose peer credentials are known.
func authenticatePeer(r *http.Request, _ Operation) (caller, error) {
	if actor, ok := r.Context().Value(actorContextKey{}).(string); ok {
		// Under sudo, the peer credentials identify root, so the client uses a header to say which
		// user ran sudo. The name in the header cannot be verified. It is therefore appended to the
		// name from the peer credentials instead of replacing that name.
		if loginName := r.Header.Get(headerOnBehalfOf); loginNamePattern.MatchString(loginName) {
			actor += " for " + loginName
		}
		return caller{auditName: actor, role: RoleAdmin}, nil
	}
	return caller{}, problem.New(problem.Forbidden, "the caller's peer credentials could not be "+
		"determined")
}

// authenticateToken authenticates admin requests that arrive over TCP, where operators identify
// themselves with a token or a session cookie.
func (h *Handler) authenticateToken(r *http.Request, op Operation) (caller, error) {
	operators := h.cfg.Directory.Operators()
	c, identified := h.identifyCaller(operators, r)
	err := h.checkConnectionIsEncrypted(r)
	switch {
	case err != nil: // also without a token, because a 401 would make the client send one
	case len(operators) == 0:
		err = problem.New(problem.Forbidden,
			"no tokens exist yet; run `forebay token create NAME` on the server to create one")
	case !identified:
		err = problem.New(problem.Unauthenticated,
			"a valid token is needed; create one with `forebay token create NAME`. In a browser, "+
				"log in on the status page")
	case !op.Allows(c.role):
		err = problem.New(problem.Forbidden, "this token "+describeRole(c.role))
	}
	return c, err
}

// checkConnectionIsEncrypted returns an error if r has crossed a public network in clear text.
// http.public_url makes no difference, because it does not lead to the ops listener.
func (h *Handler) checkConnectionIsEncrypted(r *http.Request) error {
	peer, isExposed := wire.PublicCleartextPeer(nil, r)
	if !isExposed || h.cfg.IsTrustedProxy(peer) {
		return nil
	}
	return problem.New(problem.Forbidden, "the request arrived without TLS from the public "+
		"address "+peer.String()+", so others may have read any token in it; set "+
		"http.ops_tls_cert_file and ops_tls_key_file, or add a proxy that ends TLS to "+
		"http.trusted_proxies")
}

// describeRole describes the role's permissions, in a phrase that is meant to follow the words
// "this token".
func describeRole(role string) string {
	if !IsKnownRole(role) {
		return "has the unknown role " + strconv.Quote(role) + ", which has no permissions"
	}
	return Roles[roleRank(role)].Permissions
}

// identifyCaller returns the operator that the request's credentials belong to, if any. The
// credentials are a bearer token, a token sent as the Basic auth password, or a session cookie. The
// Basic auth user name is not verified; it is only appended to the operator's name in parentheses.
//
// Tokens are ignored if the request has two Authorization headers, because a proxy might act on one
// header and this server on the other.
//
// A request with a session cookie, valid or not, cannot use a Basic auth password. A browser that
// has ever used a password keeps resending it, which would override a later login or logout.
func (h *Handler) identifyCaller(
	operators []account.Operator, r *http.Request,
) (c caller, identified bool) {
	user, token, isBasicAuth := r.BasicAuth()
	authHeaderCount := len(r.Header["Authorization"])
	if !isBasicAuth {
		token = httpapi.BearerToken(r.Header)
	} else if _, err := r.Cookie(sessionCookieName(r)); err == nil {
		authHeaderCount = 0
	}
	session, hasSession := h.sessions.lookup(r)
	sum := sha256.Sum256([]byte(token))
	for i := range operators {
		o := &operators[i]
		if hasSession && authHeaderCount == 0 && session.tokenHash == o.TokenHash {
			session.role = o.Role
			return session, true
		}
		if authHeaderCount == 1 && subtle.ConstantTimeCompare(sum[:], o.TokenHash[:]) == 1 {
			c, identified = caller{auditName: o.Name, role: o.Role, tokenHash: o.TokenHash}, true
			if user != "" {
				c.auditName += "(" + user[:min(len(user), 64)] + ")"
			}
		}
	}
	return c, identified
}

// isLocalRequest reports whether a request that arrived on a loopback listener appears to come
// from this machine. Three conditions must hold:
//
//   - The peer address is a loopback address.
//   - The Host header is a name that every browser resolves to this machine (RFC 6761, section
//     6.3). An attacker can make any other site's name resolve to 127.0.0.1 (DNS rebinding).
//   - The request shows no sign of a proxy, because a proxy's clients can be anywhere.
func isLocalRequest(r *http.Request) bool {
	peer, _, err := net.SplitHostPort(r.RemoteAddr)
	return err == nil && message.IsLoopbackHost(peer) &&
		message.IsLoopbackHost(stripPort(r.Host)) && !isProxied(r)
}

func stripPort(address string) string {
	if name, _, err := net.SplitHostPort(address); err == nil {
		return name
	}
	return strings.Trim(address, "[]")
}

// isProxied reports whether a request appears to have come through a proxy. The signs of a proxy
// are a forwarding header and the use of HTTP/1.0. By default, nginx uses HTTP/1.0 for upstream
// requests, whereas browsers and metrics scrapers never use HTTP/1.0.
func isProxied(r *http.Request) bool {
	for name := range r.Header {
		isProxyHeader := slices.Contains([]string{"Forwarded", "Via", "X-Real-Ip"}, name)
		if isProxyHeader || strings.HasPrefix(name, "X-Forwarded") {
			return true
		}
	}
	return !r.ProtoAtLeast(1, 1)
}
