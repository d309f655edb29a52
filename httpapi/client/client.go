// Package client is the Go client for Forebay's public API. It imports no server code.
//
// Every call except [Client.SendNDJSON] retries temporary failures: it waits for the time in
// Retry-After, or else backs off exponentially. All attempts of a call have the same idempotency
// key, so a lost response does not cause a duplicate message. Concurrent submissions for one
// account share the wait that a 429 asks for.
//
// The clients in packaging/clients behave the same way, and TestClients in
// appliance/test/acceptance runs one set of scenarios with all three. `make generate` writes
// types.gen.go.
package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode"
)

// Version is the release of Forebay that this client belongs to. `make generate` sets it.
const Version = "0.10.0-dev"

const (
	defaultMaxAttempts = 6
	defaultMaxInFlight = 64
	// defaultTimeout exceeds the 30 seconds for which the server may delay its response to a
	// request with "Prefer: wait".
	defaultTimeout = 40 * time.Second
	// expectContinueThreshold is the body size above which a request has the header "Expect:
	// 100-continue". Without that header, Forebay or a proxy could close the connection while the
	// client is still writing an oversized body, and the client could miss the error response.
	expectContinueThreshold = 16 << 10
	maxResponseBytes        = 64 << 20
	maxIdleConnections      = 1024
)

// Config configures a Client. Every field has a default.
type Config struct {
	URL    string // the server's base URL; defaults to $FOREBAY_URL
	Key    string // the API key; defaults to $FOREBAY_KEY
	Secret string // the signing secret, for VerifyCallback; defaults to $FOREBAY_SECRET

	// MaxAttempts limits the attempts per request, and 1 disables retries. The default is 6, not
	// counting a submission's 429s while other messages of its account get through.
	MaxAttempts int
	// MaxInFlight limits the concurrent requests of Send, SendJSON, SendBatch and Publish, for all
	// accounts together. It defaults to 64.
	MaxInFlight int
	Timeout     time.Duration // the time limit of one attempt; defaults to 40 seconds
	// Transport defaults to a copy of http.DefaultTransport that keeps more connections open. All
	// clients share that copy. If the application replaces http.DefaultTransport, they use the
	// replacement.
	Transport http.RoundTripper
}

// defaultTransport exists because http.DefaultTransport keeps only two idle connections to a host,
// so that concurrent calls would keep opening new ones.
type defaultTransport struct{}

var (
	standardTransport, _ = http.DefaultTransport.(*http.Transport)
	pooledTransport      = sync.OnceValue(func() *http.Transport {
		transport := standardTransport.Clone()
		transport.MaxIdleConns = maxIdleConnections
		transport.MaxIdleConnsPerHost = maxIdleConnections
		return transport
	})
)

func (defaultTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	// The application can replace http.DefaultTransport at any time, for tracing or in a test.
	if http.DefaultTransport != http.RoundTripper(standardTransport) {
		return http.DefaultTransport.RoundTrip(req)
	}
	return pooledTransport().RoundTrip(req)
}

// Client calls the API. It is safe for concurrent use.
type Client struct {
	cfg           Config
	httpClient    *http.Client
	throttle      *throttle
	account, plan string
}

// New returns a Client, or an error if the URL or the API key is missing or malformed.
func New(cfg Config) (*Client, error) {
	cfg.URL = strings.TrimRight(cmp.Or(cfg.URL, os.Getenv("FOREBAY_URL")), "/")
	cfg.Key = strings.TrimSpace(cmp.Or(cfg.Key, os.Getenv("FOREBAY_KEY")))
	cfg.Secret = strings.TrimSpace(cmp.Or(cfg.Secret, os.Getenv("FOREBAY_SECRET")))

	base, err := url.Parse(cfg.URL)
	if err != nil || base.Host == "" || (base.Scheme != "http" && base.Scheme != "https") {
		return nil, errors.New("invalid Forebay URL: it should look like https://HOST:8080")
	}
	if cfg.Key == "" || strings.ContainsFunc(cfg.Key, unicode.IsControl) {
		return nil, errors.New("missing or malformed API key: set FOREBAY_KEY to one API key")
	}
	if cfg.MaxInFlight < 0 {
		return nil, errors.New("invalid MaxInFlight: it must not be negative")
	}

	if cfg.Transport == nil {
		cfg.Transport = defaultTransport{}
	}
	shared := &throttle{
		slots:    slots{free: cmp.Or(cfg.MaxInFlight, defaultMaxInFlight)},
		accounts: map[string]*accountState{},
	}
	return &Client{cfg: cfg, throttle: shared, httpClient: &http.Client{
		Transport: cfg.Transport,
		Timeout:   cmp.Or(cfg.Timeout, defaultTimeout),
		// Following a redirect could send the API key to another URL, or turn a POST into a GET.
		CheckRedirect: func(*http.Request, []*http.Request) error {
			return http.ErrUseLastResponse
		},
	}}, nil
}

// Account returns a client that acts for one account of a platform key. If id is empty, the
// client's requests name no account.
func (c *Client) Account(id string) *Client {
	return &Client{cfg: c.cfg, httpClient: c.httpClient, throttle: c.throttle, account: id}
}

// WithPlan returns a client whose requests create c's account with the plan, or move it to the
// plan. Call it on the result of [Client.Account].
func (c *Client) WithPlan(plan string) *Client {
	scoped := *c
	scoped.plan = plan
	return &scoped
}

// Do calls any JSON operation of the API, such as GET /v1/limits. It encodes body and decodes the
// response into result. Both may be nil.
func (c *Client) Do(ctx context.Context, method, path string, body, result any) error {
	_, err := c.doWithStatus(ctx, method, path, body, result)
	return err
}

// doWithStatus is like Do, and also returns the status code of a successful response.
func (c *Client) doWithStatus(
	ctx context.Context, method, path string, body, result any,
) (status int, err error) {
	r := request{method: method, path: path, header: http.Header{}}
	if method != http.MethodGet {
		r.setIdempotencyKey(NewIdempotencyKey())
	}
	if body != nil {
		if r.body, err = encodeLine(body); err != nil {
			return 0, err
		}
		r.header.Set("Content-Type", "application/json")
	}
	r.decode = func(response *http.Response, text []byte) bool {
		status = response.StatusCode
		if result == nil {
			return status == http.StatusNoContent || json.Valid(text)
		}
		return json.Unmarshal(text, result) == nil
	}
	if err := c.attemptWithRetries(ctx, r); err != nil {
		return 0, err
	}
	return status, nil
}

// call is Do with a typed result.
func call[T any](ctx context.Context, c *Client, method, path string, body any) (T, error) {
	var result T
	err := c.Do(ctx, method, path, body, &result)
	return result, err
}

// request is an API request that can be attempted several times.
type request struct {
	method, path string
	header       http.Header
	body         []byte
	// decode reads a 2xx response, and reports whether the response has the expected form.
	decode func(response *http.Response, body []byte) bool
}

// setIdempotencyKey quotes the key, because a bare header value cannot carry every character.
func (r request) setIdempotencyKey(key string) {
	r.header.Set("Idempotency-Key", strconv.QuoteToASCII(key))
}

// attempt sends the request once.
func (c *Client) attempt(ctx context.Context, r request) error {
	req, err := http.NewRequestWithContext(ctx, r.method, c.cfg.URL+r.path, bytes.NewReader(r.body))
	if err != nil {
		return fmt.Errorf("create request: %w", err)
	}
	req.Header = r.header.Clone()
	req.Header.Set("Authorization", "Bearer "+c.cfg.Key)
	req.Header.Set("User-Agent", "forebay-go/"+Version)
	if c.account != "" {
		req.Header.Set("Forebay-Account", c.account)
	}
	if c.plan != "" {
		req.Header.Set("Forebay-Plan", c.plan)
	}
	if len(r.body) > expectContinueThreshold {
		req.Header.Set("Expect", "100-continue")
	}

	response, err := c.httpClient.Do(req)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNoResponse, err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes))
	if err != nil {
		return fmt.Errorf("%w: read body: %w", ErrNoResponse, err)
	}

	if response.StatusCode/100 != 2 || !r.decode(response, body) {
		return newResponseError(req, response, body)
	}
	return nil
}

// encodeLine returns v as one line of JSON. HTML characters are not escaped, because that would
// inflate an email and alter a webhook's payload.
func encodeLine(v any) ([]byte, error) {
	var line bytes.Buffer
	encoder := json.NewEncoder(&line)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(v); err != nil {
		return nil, fmt.Errorf("encode request: %w", err)
	}
	return line.Bytes(), nil
}
