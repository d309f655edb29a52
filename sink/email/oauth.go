package email

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"strings"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"

	"forebay/wal/message"
)

const tokenMargin = time.Minute // how long a token must still be valid for a login

// tokens has the token of a channel.
type tokens struct {
	OAuth
	transport http.RoundTripper

	turn  chan struct{} // capacity 1; held by whoever uses what follows
	token string
	until time.Time
}

// drop has the next login get another token.
func (t *tokens) drop() {
	t.turn <- struct{}{}
	t.until = time.Time{}
	<-t.turn
}

// get returns a valid token. If that may work later, the error is one of the network, or a reply of
// 4xx.
func (t *tokens) get(ctx context.Context) (string, error) {
	select {
	case t.turn <- struct{}{}:
		defer func() { <-t.turn }()
	case <-ctx.Done():
		return "", context.Cause(ctx)
	}
	if time.Until(t.until) > tokenMargin {
		return t.token, nil
	}
	token, err := t.fetch(ctx)
	if err != nil {
		return "", tokenError(err)
	}
	t.token, t.until = token.AccessToken, token.Expiry // without an expiry, the token is used once
	// Some providers replace the refresh token on every use.
	t.RefreshToken = cmp.Or(message.Secret(token.RefreshToken), t.RefreshToken)
	return t.token, nil
}

// fetch requests a new access token from the token endpoint.
func (t *tokens) fetch(ctx context.Context) (*oauth2.Token, error) {
	config := clientcredentials.Config{
		TokenURL:     t.TokenURL,
		ClientID:     t.ClientID,
		ClientSecret: t.ClientSecret.Reveal(),
		Scopes:       strings.Fields(t.Scope),
		AuthStyle:    oauth2.AuthStyleInParams,
	}
	if t.RefreshToken != "" {
		// oauth2.Config also has this grant, but would leave the scope out of the request.
		config.EndpointParams = url.Values{
			"grant_type":    {"refresh_token"},
			"refresh_token": {t.RefreshToken.Reveal()},
		}
	}
	client := &http.Client{
		Transport: jsonTransport{cmp.Or(t.transport, http.DefaultTransport)},
		Timeout:   dialTime,
	}
	return config.Token(context.WithValue(ctx, oauth2.HTTPClient, client))
}
