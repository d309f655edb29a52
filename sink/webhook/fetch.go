package webhook

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"

	"forebay/sink"
	"forebay/wal/message"
)

// Fetch returns the file at an address from a client, such as that of an attachment, up to most
// bytes. The same addresses are allowed as for messages. Its error is the outcome for the message
// that needs the file; it is sink.ErrFileTooLarge, too, if there is more.
func (c *Channel) Fetch(ctx context.Context, rawURL string, maxBytes int64) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, c.config.Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, rawURL, nil)
	if err != nil {
		return nil, fetchError(sink.OutcomePermanentFailure, "its address can't be used", err)
	}
	req.Header.Set("User-Agent", c.config.UserAgent)
	// Storage services redirect to the place of a file. The guard sees each address.
	client := http.Client{Transport: c.transport, CheckRedirect: func(r *http.Request, via []*http.Request) error {
		if _, problem := message.ParseWebhookURL(r.URL.String(), c.config.AllowHTTP); problem != "" || len(via) > 5 {
			return fmt.Errorf("%w: redirected to an address that %s", errAddressForbidden, problem)
		}
		return nil
	}}
	resp, err := client.Do(req)
	switch {
	case errors.Is(err, errAddressForbidden):
		return nil, fetchError(sink.OutcomePermanentFailure, "its address does not lead to a public host", stripAddress(err))
	case err != nil:
		return nil, fetchError(sink.OutcomeTemporaryFailure, "its address does not answer", stripAddress(err))
	}
	defer resp.Body.Close()
	switch reason := fmt.Sprintf("its address answered %d", resp.StatusCode); {
	case resp.StatusCode >= 500, resp.StatusCode == http.StatusTooManyRequests:
		return nil, fetchError(sink.OutcomeTemporaryFailure, reason, nil)
	case resp.StatusCode != http.StatusOK:
		return nil, fetchError(sink.OutcomePermanentFailure, reason, nil)
	}
	content, err := io.ReadAll(io.LimitReader(resp.Body, maxBytes+1))
	if err != nil {
		return nil, fetchError(sink.OutcomeTemporaryFailure, "the connection to its address was lost", stripAddress(err))
	}
	if int64(len(content)) > maxBytes {
		return nil, fetchError(sink.OutcomePermanentFailure, fmt.Sprintf("the files are larger than %d MiB", maxBytes>>20), sink.ErrFileTooLarge)
	}
	return content, nil
}

func fetchError(outcome sink.Outcome, reason string, cause error) error {
	return sink.Classification{Outcome: outcome, Code: "attachment_unavailable", Text: "A file can't be fetched: " + reason + "."}.Err("", 0, cause)
}
