package whatsapp

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/sink"
	"forebay/sink/outbound"
)

// apiResponse is a response from the Cloud API. It holds either the WhatsApp message ID or an
// error.
type apiResponse struct {
	status     int
	retryAfter time.Duration
	ID         string `json:"id"` // of the object that a GET request has read
	Messages   []struct {
		ID string `json:"id"`
	} `json:"messages"`
	Error struct {
		Code      int    `json:"code"` // graphCodeNone if the body has no error
		Subcode   int    `json:"error_subcode"`
		Transient bool   `json:"is_transient"`
		Message   string `json:"message"`
		Data      struct {
			Details string `json:"details"`
		} `json:"error_data"`
	} `json:"error"`
}

const (
	maxResponseBytes  = 64 << 10 // limit on how much of a response body is read
	maxMessageIDBytes = 512      // a real one has less than 100
)

func readResponse(resp *http.Response, now time.Time) apiResponse {
	r := apiResponse{status: resp.StatusCode, retryAfter: parseRetryAfter(resp.Header, now)}
	r.Error.Code = graphCodeNone
	// Do not read the body of a 101 Switching Protocols response. That body is the raw connection,
	// and reads from it would ignore the context's deadline.
	if r.status != http.StatusSwitchingProtocols {
		body, _ := outbound.ReadBody(resp, maxResponseBytes)
		_ = json.Unmarshal(body, &r)
	}
	return r
}

const maxRetryAfter = 24 * time.Hour

// parseRetryAfter returns the longer of the delays requested by Retry-After and by Meta's usage
// header, capped at maxRetryAfter.
func parseRetryAfter(h http.Header, now time.Time) time.Duration {
	wait := sink.ParseRetryAfter(h, now, maxRetryAfter)
	// The header X-Business-Use-Case-Usage says, for each business account, how many minutes remain
	// until Meta accepts requests again.
	var usage map[string][]struct {
		Minutes int `json:"estimated_time_to_regain_access"`
	}
	if text := h.Get("X-Business-Use-Case-Usage"); text != "" && json.Unmarshal([]byte(text), &usage) == nil {
		for _, usageEntries := range usage {
			for _, u := range usageEntries {
				wait = max(wait, time.Duration(min(u.Minutes, 24*60))*time.Minute)
			}
		}
	}
	return min(wait, maxRetryAfter)
}

func classifyResponse(r apiResponse, to string) (sink.SendResult, error) {
	if r.status/100 == 2 && r.Error.Code == graphCodeNone {
		// The message counts as sent even if the response has no WhatsApp message ID, because a
		// retry would send a duplicate. WhatsApp's status updates also carry the Forebay message
		// ID, so they can still be matched to the message.
		sent := sink.SendResult{ChannelCode: strconv.Itoa(r.status)}
		if len(r.Messages) > 0 && len(r.Messages[0].ID) <= maxMessageIDBytes {
			sent.ProviderID = r.Messages[0].ID
		}
		return sent, nil
	}
	code := strconv.Itoa(r.Error.Code)
	if r.Error.Code == graphCodeNone {
		code = "HTTP " + strconv.Itoa(r.status)
	}
	text := strings.Join([]string{
		"WhatsApp responded with HTTP", strconv.Itoa(r.status), r.Error.Message, r.Error.Data.Details,
	}, " ")
	cause := errors.New(sink.SummarizeResponse(text, to, strings.TrimPrefix(to, "+")))

	classification := classifyError(r.status, r.Error.Code, r.Error.Subcode, r.Error.Transient)
	if isTemporaryDownloadError(r.Error.Code, r.Error.Data.Details) {
		classification = ruleDownloadFailed.Classification
	}
	err := classification.ToError(code, r.retryAfter, cause)
	return sink.SendResult{}, sink.WithResponseExcerpt(err,
		sink.SanitizedExcerpt(r.Error.Message+"\n"+r.Error.Data.Details))
}

// noResponseError classifies a request that failed without a response. mayHaveSent reports whether
// WhatsApp may have received part of the request.
func noResponseError(ctx context.Context, err error, mayHaveSent bool) error {
	classification := ruleNoConnection
	if mayHaveSent {
		classification = ruleNoResponse
	}
	return classification.AdjustForMissingResponse(ctx, err, "WhatsApp did not respond in time.").
		ToErrorWithoutResponse(err)
}
