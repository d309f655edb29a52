package httpapi

import (
	"context"
	"fmt"
	"net/http"
	"net/url"

	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

// HookHandler reads the reports of providers and the wishes of recipients. It knows the secrets and
// formats; this package only passes the bytes on.
type HookHandler interface {
	// VerifySubscription answers Meta's check of who owns the hook: with the challenge to send back, if
	// the request has the verify token.
	VerifySubscription(query url.Values) (challenge string, ok bool)
	// ReceiveReport reads a report about messages of a channel, and returns when what it says is durable.
	// It does not keep the body.
	ReceiveReport(ctx context.Context, channel string, header http.Header, body []byte) error
	// Unsubscribe puts the recipient whose link has the token on the suppression list or, before
	// the recipient has confirmed that, only checks the token. It may return ErrNotFound.
	Unsubscribe(ctx context.Context, token string, confirmed bool) error
}

const (
	maxHookBytes      = 4 << 20 // for one body: Meta sends up to 1,000 updates at once, 3 MB at most
	hookMemoryDivisor = 8       // hooks get an eighth of the memory of messages, but room for two bodies
)

const headerHubSignature = "X-Hub-Signature-256"

func (a *API) verifyWhatsAppHook(req *apiRequest) error {
	challenge, ok := a.cfg.Hooks.VerifySubscription(req.r.URL.Query())
	if !ok {
		return forbiddenProblem("This is not a subscription check, or its verify token is wrong.")
	}
	return req.writeText(mediaTypePlainText, []byte(challenge))
}

// reportHandler answers a provider's report about messages of a channel: with 200 once the report is
// durable. After any other answer, the provider sends it again. The body must be read completely
// before its signature can be checked, so anybody can send one. Therefore these bodies have a
// budget of their own, which is shared by address.
func (a *API) reportHandler(channel message.Channel) handler {
	return func(req *apiRequest) error { return a.receiveReport(req, channel) }
}

func (a *API) receiveReport(req *apiRequest, channel message.Channel) error {
	h := req.r.Header
	signed := h.Get(headerHubSignature) != "" || h.Get(headerAuthorization) != "" ||
		h.Get("X-Amz-Sns-Message-Type") != ""
	if !signed {
		p := forbiddenProblem("The body is not signed.")
		p.CloseConn = true
		return p
	}
	clientIP, _ := a.limits.Load().clientIP(req.r)
	buf, p := a.otherBodies.Read(req.r, fairshare.SiteAddr(clientIP).String())
	if p != nil {
		return p
	}
	defer a.otherBodies.Put(buf)
	if err := a.cfg.Hooks.ReceiveReport(req.r.Context(), channel.String(), h, buf.Bytes); err != nil {
		return fmt.Errorf("read reports: %w", err)
	}
	return req.writeText(mediaTypePlainText, []byte("ok\n"))
}

// unsubscribe answers GET and POST /unsubscribe/{token}. Mail scanners follow links, so only a POST
// unsubscribes: from a mail program (RFC 8058), or from the button on the page.
func (a *API) unsubscribe(req *apiRequest) error {
	confirmed := req.r.Method == http.MethodPost
	token := req.params.ByName("token")
	if err := a.cfg.Hooks.Unsubscribe(req.r.Context(), token, confirmed); err != nil {
		return fmt.Errorf("unsubscribe: %w", err)
	}
	content := `<form method="post"><button>Unsubscribe</button></form>`
	if confirmed {
		content = "<p>You are unsubscribed.</p>"
	}
	req.setHeader("Content-Security-Policy", "default-src 'none'; form-action 'self'")
	const header = `<!doctype html><html lang="en">` +
		`<meta name="viewport" content="width=device-width"><title>Unsubscribe</title>`
	return req.writeText("text/html; charset=utf-8", []byte(header+content+"</html>"))
}
