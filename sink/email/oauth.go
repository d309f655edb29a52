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

const tokenExpiryMargin = time.Minute // how long a token must still be valid for a login

// tokenSource has the token of a channel.
type tokenSource struct {
	OAuth
	transport http.RoundTripper

	lock        chan struct{} // capacity 1; held by whoever uses what follows
	accessToken string
	expiresAt   time.Time
}

// invalidate has the next login get another token.
func (s *tokenSource) invalidate() {
	s.lock <- struct{}{}
	s.expiresAt = time.Time{}
	<-s.lock
}

// token returns a valid token. If that may work later, the error is one of the network, or a reply of
// 4xx.
func (s *tokenSource) token(ctx context.Context) (string, error) {
	select {
	case s.lock <- struct{}{}:
		defer func() { <-s.lock }()
	case <-ctx.Done():
		return "", context.Cause(ctx)
	}
	if time.Until(s.expiresAt) > tokenExpiryMargin {
		return s.accessToken, nil
	}
	token, err := s.fetch(ctx)
	if err != nil {
		return "", tokenError(err)
	}
	s.accessToken, s.expiresAt = token.AccessToken, token.Expiry // without an expiry, the token is used once
	// Some providers replace the refresh token on every use.
	s.RefreshToken = cmp.Or(message.Secret(token.RefreshToken), s.RefreshToken)
	return s.accessToken, nil
}

// fetch requests a new access token from the token endpoint.
func (t *tokenSource) fetch(ctx context.Context) (*oauth2.Token, error) {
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
		Timeout:   dialTimeout,
	}
	return config.Token(context.WithValue(ctx, oauth2.HTTPClient, client))
}
