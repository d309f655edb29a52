package gateway

import (
	"context"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unicode"

	"github.com/go-json-experiment/json"
	"golang.org/x/oauth2"
	"golang.org/x/oauth2/jwt"

	"forebay/sink"
)

// tokenExpiryMargin is how long before its expiry an access token is renewed.
const tokenExpiryMargin = time.Minute

// serviceAccount exchanges signed assertions for access tokens (RFC 7523 §2.1). It is safe for
// concurrent use.
type serviceAccount struct {
	config    jwt.Config
	projectID string

	loginLock chan struct{} // a mutex (capacity 1) for which an attempt can stop waiting
	token     atomic.Pointer[oauth2.Token]
}

// newServiceAccount parses a key in Google's format (https://google.aip.dev/auth/4112). Its errors
// quote nothing from the key.
func newServiceAccount(keyJSON, scope string) (*serviceAccount, error) {
	var key struct {
		ProjectID    string `json:"project_id"`
		Email        string `json:"client_email"`
		PrivateKey   string `json:"private_key"`
		PrivateKeyID string `json:"private_key_id"`
		TokenURL     string `json:"token_uri"`
	}
	problem := ""
	switch {
	case json.Unmarshal([]byte(keyJSON), &key) != nil:
		problem = "is not a JSON object"
	case key.ProjectID == "" || key.Email == "":
		problem = "lacks project_id or client_email"
	case !isRSAKey(key.PrivateKey):
		problem = "has no RSA key in private_key"
	case !strings.HasPrefix(key.TokenURL, "https://") && !isLoopbackURL(key.TokenURL):
		problem = "has no https URL in token_uri"
	}
	if problem != "" {
		return nil, fmt.Errorf("the service account's key %s; use the file as it was downloaded",
			problem)
	}
	return &serviceAccount{projectID: key.ProjectID, loginLock: make(chan struct{}, 1),
		config: jwt.Config{Email: key.Email, Scopes: strings.Fields(scope), TokenURL: key.TokenURL,
			PrivateKey: []byte(key.PrivateKey), PrivateKeyID: key.PrivateKeyID}}, nil
}

func isRSAKey(text string) bool {
	block, _ := pem.Decode([]byte(text))
	if block == nil {
		return false
	}
	key, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	_, isRSA := key.(*rsa.PrivateKey)
	return err == nil && isRSA
}

// accessToken returns a valid token, and logs in if necessary. The error is the attempt's outcome.
func (a *serviceAccount) accessToken(ctx context.Context, via http.RoundTripper) (string, error) {
	select {
	case a.loginLock <- struct{}{}:
		defer func() { <-a.loginLock }()
	case <-ctx.Done():
		return "", classifyLoginError(ctx, ctx.Err())
	}
	if token := a.token.Load(); token != nil && time.Until(token.Expiry) > tokenExpiryMargin {
		return token.AccessToken, nil
	}
	transport := &loginTransport{ctx: ctx, base: via}
	client := &http.Client{Transport: transport, // a redirect would pass on the assertion
		CheckRedirect: func(*http.Request, []*http.Request) error {
			return http.ErrUseLastResponse
		}}
	token, err := a.config.TokenSource(context.WithValue(ctx, oauth2.HTTPClient, client)).Token()
	switch {
	case transport.err != nil:
		return "", classifyLoginError(ctx, transport.err)
	case err != nil:
		return "", classifyLoginError(ctx, err)
	case token.AccessToken == "" || strings.ContainsFunc(token.AccessToken, unicode.IsControl):
		return "", classifyLoginError(ctx, errors.New("the response has no valid access_token"))
	}
	a.token.Store(token)
	return token.AccessToken, nil
}

// discardToken makes the next attempt log in again, unless another attempt already has.
func (a *serviceAccount) discardToken(rejected string) {
	if token := a.token.Load(); token != nil && token.AccessToken == rejected {
		a.token.CompareAndSwap(token, nil)
	}
}

// loginTransport serves one login. Package jwt neither gives its request a context nor wraps the
// transport's error.
type loginTransport struct {
	ctx  context.Context
	base http.RoundTripper
	err  error
}

func (t *loginTransport) RoundTrip(req *http.Request) (resp *http.Response, _ error) {
	resp, t.err = t.base.RoundTrip(req.WithContext(t.ctx))
	return resp, t.err
}

// assertionPattern matches a JWT, with which anyone could log in until it expires.
var assertionPattern = regexp.MustCompile(`eyJ[\w.-]+`)

// classifyLoginError never blames the message, which has not been sent.
func classifyLoginError(ctx context.Context, err error) error {
	const action = "log in with the key in service_account_file"
	rejection, hasResponse := errors.AsType[*oauth2.RetrieveError](err)
	if !hasResponse {
		return noResponseError(ctx, fmt.Errorf("%s: %w", action, err), false, nil)
	}
	status, classification := rejection.Response.StatusCode, authFailure
	if status >= 500 || status == http.StatusTooManyRequests {
		classification = connectionFailure
	}
	// The two fields are those of RFC 6749 §5.2.
	text := fmt.Sprintf("%s: the token endpoint responded with %d %s %s", action, status,
		jsonValueAt(rejection.Body, "/error"), jsonValueAt(rejection.Body, "/error_description"))
	cause := errors.New(sink.SummarizeResponse(assertionPattern.ReplaceAllString(text, "…")))
	return classification.ToError(strconv.Itoa(status), 0, cause)
}
