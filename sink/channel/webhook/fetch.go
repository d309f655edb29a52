package webhook

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"

	"forebay/sink"
	"forebay/wal/message"
)

// Fetch downloads up to maxBytes from a client-supplied URL, such as that of an attachment. The
// same SSRF rules apply as for webhooks. A returned error is a *sink.DeliveryError that gives the
// outcome for the message that needs the file. If the file is larger than maxBytes, the error wraps
// sink.ErrFileTooLarge. Fetch makes no request to a host whose circuit breaker an operator has
// forced open.
func (c *Channel) Fetch(ctx context.Context, rawURL string, maxBytes int64) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, c.config.Timeout)
	defer cancel()

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, rawURL, nil)
	if err != nil {
		return nil, fetchError(sink.OutcomePermanentFailure, "the URL is invalid", err)
	}
	req.Header.Set("User-Agent", c.config.UserAgent)

	// Fetch follows redirects, because object storage services redirect to a file's actual
	// location. The SSRF filter checks the address of every hop.
	client := http.Client{Transport: c.transport, CheckRedirect: func(r *http.Request, via []*http.Request) error {
		if _, urlProblem := message.ParseWebhookURL(r.URL.String(), c.config.AllowHTTP); urlProblem != "" ||
			len(via) > 5 {
			return fmt.Errorf("%w: redirected to a URL that %s", errAddressForbidden, urlProblem)
		}
		return c.checkHostNotPaused(r)
	}}

	var resp *http.Response
	if err = c.checkHostNotPaused(req); err == nil {
		resp, err = client.Do(req)
	}
	switch {
	case errors.Is(err, errHostPaused):
		return nil, fetchError(sink.OutcomeNotAttempted, "requests to the server are paused", errHostPaused)
	case errors.Is(err, errAddressForbidden):
		return nil, fetchError(sink.OutcomePermanentFailure,
			"the URL does not resolve to a public host", stripAddressFromError(err))
	case err != nil:
		return nil, fetchError(sink.OutcomeTemporaryFailure, "the server did not respond",
			stripAddressFromError(err))
	}
	defer resp.Body.Close()

	switch reason := fmt.Sprintf("the server responded with status %d", resp.StatusCode); {
	case resp.StatusCode >= 500, resp.StatusCode == http.StatusTooManyRequests:
		return nil, fetchError(sink.OutcomeTemporaryFailure, reason, nil)
	case resp.StatusCode != http.StatusOK:
		return nil, fetchError(sink.OutcomePermanentFailure, reason, nil)
	}

	content, err := io.ReadAll(io.LimitReader(resp.Body, maxBytes+1))
	if err != nil {
		return nil, fetchError(sink.OutcomeTemporaryFailure,
			"the connection to the server was lost", stripAddressFromError(err))
	}
	if int64(len(content)) > maxBytes {
		return nil, fetchError(sink.OutcomePermanentFailure,
			fmt.Sprintf("the files are larger than %d MiB", maxBytes>>20), sink.ErrFileTooLarge)
	}
	return content, nil
}

var errHostPaused = errors.New("an operator has forced the host's circuit breaker open")

func (c *Channel) checkHostNotPaused(r *http.Request) error {
	service := ServiceNameForURL(r.URL.String())
	if c.config.Breakers != nil && c.config.Breakers.IsForcedOpenByName(service) {
		return errHostPaused
	}
	return nil
}

func fetchError(outcome sink.Outcome, reason string, cause error) error {
	return sink.Classification{
		Outcome: outcome,
		Code:    "attachment_unavailable",
		Text:    "Could not download a file: " + reason + ".",
	}.ToErrorWithoutResponse(withoutURL(cause))
}

// withoutURL removes the URLs that net/http and net/url quote in their errors. A URL may be signed,
// and the cause of a failure reaches people who may not read the message.
func withoutURL(err error) error {
	urlErr, ok := errors.AsType[*url.Error](err)
	switch {
	case !ok:
		return err
	case strings.HasPrefix(urlErr.Err.Error(), "failed to parse Location header"): // has no type
		return errors.New("redirected to an invalid URL")
	}
	return urlErr.Err
}
