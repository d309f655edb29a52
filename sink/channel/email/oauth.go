package email

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"

	"forebay/wal/message"
)

// tokenExpiryMargin is how long before its expiry a token is refreshed.
const tokenExpiryMargin = time.Minute

// maxTokenBytes limits the tokens that a provider keeps. Real ones take a few KiB.
const maxTokenBytes = 64 << 10

// tokenSource fetches and caches a channel's OAuth access token.
type tokenSource struct {
	OAuth
	transport http.RoundTripper

	lock        chan struct{} // a mutex (capacity 1) that guards the following fields
	accessToken string
	expiresAt   time.Time
}

// invalidateCachedToken discards the cached OAuth token, so that the next SMTP login fetches a new
// token.
func (s *tokenSource) invalidateCachedToken() {
	s.lock <- struct{}{}
	s.expiresAt = time.Time{}
	<-s.lock
}

// token returns a valid access token, fetching one if necessary. A temporary failure is returned as
// a network error or as a 4xx SMTP reply (see sanitizeTokenError).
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
		return "", sanitizeTokenError(err)
	}
	if len(token.AccessToken)+len(token.RefreshToken) > maxTokenBytes {
		return "", fmt.Errorf("the token endpoint's tokens exceed %d KiB", maxTokenBytes>>10)
	}
	// If the response gives no expiry time, expiresAt is zero, and the cached token always counts
	// as expired. Such a token is therefore used only for the current login.
	s.accessToken, s.expiresAt = token.AccessToken, token.Expiry
	// Some providers replace the refresh token on every use.
	s.RefreshToken = cmp.Or(message.Secret(token.RefreshToken), s.RefreshToken)
	return s.accessToken, nil
}

// fetch requests a new access token from the token endpoint.
func (s *tokenSource) fetch(ctx context.Context) (*oauth2.Token, error) {
	config := clientcredentials.Config{
		TokenURL:     s.TokenURL,
		ClientID:     s.ClientID,
		ClientSecret: s.ClientSecret.Reveal(),
		Scopes:       strings.Fields(s.Scope),
		AuthStyle:    oauth2.AuthStyleInParams,
	}
	if s.RefreshToken != "" {
		// Override these parameters to turn the client credentials request into a refresh token
		// request. The type oauth2.Config supports refresh tokens directly, but it would leave the
		// OAuth scope out of the request.
		config.EndpointParams = url.Values{
			"grant_type":    {"refresh_token"},
			"refresh_token": {s.RefreshToken.Reveal()},
		}
	}
	client := &http.Client{
		Transport: jsonTransport{cmp.Or(s.transport, http.DefaultTransport)},
		Timeout:   dialTimeout,
	}
	return config.Token(context.WithValue(ctx, oauth2.HTTPClient, client))
}
