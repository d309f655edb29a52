package httpapi

import (
	"context"
	"fmt"
	"net/http"
	"net/url"

	"forebay/raftstate/fairshare"
	"forebay/wal/message"
)

// Hook reads the reports of providers and the wishes of recipients. It knows the secrets and
// formats; this package only passes the bytes on.
type Hook interface {
	// Subscription answers Meta's check of who owns the hook: with the challenge to send back, if
	// the request has the verify token.
	Subscription(query url.Values) (challenge string, ok bool)
	// Receive reads a report about messages of a channel, and returns when what it says is durable.
	// It does not keep the body.
	Receive(ctx context.Context, channel string, head http.Header, body []byte) error
	// Unsubscribe puts the recipient whose link has the token on the suppression list or, before
	// the recipient has confirmed that, only checks the token. It may return ErrNotFound.
	Unsubscribe(ctx context.Context, token string, confirmed bool) error
}

const (
	maxHookBytes = 4 << 20 // for one body: Meta sends up to 1,000 updates at once, 3 MB at most
	hookShare    = 8       // hooks get an eighth of the memory of messages, but room for two bodies
)

const headerHubSignature = "X-Hub-Signature-256"

func (a *API) hookCheck(x *exchange) error {
	challenge, ok := a.cfg.Hook.Subscription(x.r.URL.Query())
	if !ok {
		return forbidden("This is not a subscription check, or its verify token is wrong.")
	}
	return x.writeText(typePlainText, []byte(challenge))
}

// hookReceive answers a provider's report about messages of a channel: with 200 once the report is
// durable. After any other answer, the provider sends it again. The body must be read completely
// before its signature can be checked, so anybody can send one. Therefore these bodies have a
// budget of their own, which is shared by address.
func (a *API) hookReceive(channel message.Channel) handler {
	return func(x *exchange) error { return a.receiveReport(x, channel) }
}

func (a *API) receiveReport(x *exchange, channel message.Channel) error {
	h := x.r.Header
	signed := h.Get(headerHubSignature) != "" || h.Get(headerAuthorization) != "" ||
		h.Get("X-Amz-Sns-Message-Type") != ""
	if !signed {
		p := forbidden("The body is not signed.")
		p.CloseConn = true
		return p
	}
	from, _ := a.inForce.Load().address(x.r)
	buf, p := a.others.Read(x.r, fairshare.SiteAddr(from).String())
	if p != nil {
		return p
	}
	defer a.others.Put(buf)
	if err := a.cfg.Hook.Receive(x.r.Context(), channel.String(), h, buf.Bytes); err != nil {
		return fmt.Errorf("read reports: %w", err)
	}
	return x.writeText(typePlainText, []byte("ok\n"))
}

// unsubscribe answers GET and POST /unsubscribe/{token}. Mail scanners follow links, so only a POST
// unsubscribes: from a mail program (RFC 8058), or from the button on the page.
func (a *API) unsubscribe(x *exchange) error {
	confirmed := x.r.Method == http.MethodPost
	token := x.params.ByName("token")
	if err := a.cfg.Hook.Unsubscribe(x.r.Context(), token, confirmed); err != nil {
		return fmt.Errorf("unsubscribe: %w", err)
	}
	text := `<form method="post"><button>Unsubscribe</button></form>`
	if confirmed {
		text = "<p>You are unsubscribed.</p>"
	}
	x.set("Content-Security-Policy", "default-src 'none'; form-action 'self'")
	const head = `<!doctype html><html lang="en">` +
		`<meta name="viewport" content="width=device-width"><title>Unsubscribe</title>`
	return x.writeText("text/html; charset=utf-8", []byte(head+text+"</html>"))
}
