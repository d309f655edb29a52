package client

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"strings"
)

func messagePath(id string) string { return "/v1/messages/" + url.PathEscape(id) }

// Message returns a message and its status.
func (c *Client) Message(ctx context.Context, id string) (Message, error) {
	return call[Message](ctx, c, http.MethodGet, messagePath(id), nil)
}

// Messages iterates over all matching messages, newest first. filter.Limit is the page size. An
// error ends the iteration.
func (c *Client) Messages(
	ctx context.Context, filter ListMessagesParams,
) iter.Seq2[Message, error] {
	return paginate[Message](ctx, c, "/v1/messages", filter)
}

func paginate[T any](ctx context.Context, c *Client, path string, filter any) iter.Seq2[T, error] {
	type page struct {
		Page
		Data []T `json:"data"`
	}

	return func(yield func(T, error) bool) {
		var zero T
		query, err := encodeQuery(filter)
		if err != nil {
			yield(zero, err)
			return
		}

		for hasMore := true; hasMore; {
			p, err := call[page](ctx, c, http.MethodGet, withQuery(path, query), nil)
			if err != nil {
				yield(zero, err)
				return
			}

			for _, item := range p.Data {
				if !yield(item, nil) {
					return
				}
			}

			hasMore = p.HasMore
			query.Set("cursor", p.NextCursor)
		}
	}
}

func withQuery(path string, query url.Values) string {
	// Encode writes a space as "+", which Forebay may read as a literal plus sign.
	return path + "?" + strings.ReplaceAll(query.Encode(), "+", "%20")
}

// referenceQuery selects the messages with a client_ref. Each byte of invalid UTF-8, as in text
// that was cut inside an emoji, becomes U+FFFD, as it did in the JSON of those messages.
func referenceQuery(clientRef string) url.Values {
	return url.Values{"client_ref": {string([]rune(clientRef))}}
}

// encodeQuery turns the members of filter's JSON encoding into query parameters, so that a new
// parameter in the OpenAPI description needs no code here.
func encodeQuery(filter any) (url.Values, error) {
	text, err := encodeLine(filter)
	if err != nil {
		return nil, err
	}
	var members map[string]any
	if err := json.Unmarshal(text, &members); err != nil {
		return nil, fmt.Errorf("encode filter: %w", err)
	}
	query := url.Values{}
	for name, value := range members {
		query.Set(name, fmt.Sprint(value))
	}
	return query, nil
}

// CountByReference counts the stored messages that have the client_ref, by channel and status.
func (c *Client) CountByReference(ctx context.Context, clientRef string) (MessageCounts, error) {
	path := withQuery("/v1/messages/counts", referenceQuery(clientRef))
	return call[MessageCounts](ctx, c, http.MethodGet, path, nil)
}
