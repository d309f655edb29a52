package whatsapp

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/sink"
)

// apiResponse is an answer: the message's id, or an error.
type apiResponse struct {
	status     int
	retryAfter time.Duration
	Messages   []struct {
		ID string `json:"id"`
	} `json:"messages"`
	Error struct {
		Code      int    `json:"code"` // may be graphCodeNone
		Subcode   int    `json:"error_subcode"`
		Transient bool   `json:"is_transient"`
		Message   string `json:"message"`
		Data      struct {
			Details string `json:"details"`
		} `json:"error_data"`
	} `json:"error"`
}

const maxResponseBytes = 64 << 10 // bytes that are read of an answer

func readResponse(resp *http.Response, now time.Time) apiResponse {
	r := apiResponse{status: resp.StatusCode, retryAfter: parseRetryAfter(resp.Header, now)}
	r.Error.Code = graphCodeNone
	if r.status != http.StatusSwitchingProtocols { // that body would be the bare connection, which no context ends
		_ = json.UnmarshalRead(io.LimitReader(resp.Body, maxResponseBytes), &r)
	}
	return r
}

const maxRetryAfter = 24 * time.Hour

// parseRetryAfter returns how long Retry-After or Meta's usage header ask us to wait.
func parseRetryAfter(h http.Header, now time.Time) time.Duration {
	wait := sink.ParseRetryAfter(h, now, maxRetryAfter)
	// X-Business-Use-Case-Usage: per business account, in minutes.
	var usage map[string][]struct {
		Minutes int `json:"estimated_time_to_regain_access"`
	}
	if text := h.Get("X-Business-Use-Case-Usage"); text != "" && json.Unmarshal([]byte(text), &usage) == nil {
		for _, list := range usage {
			for _, u := range list {
				wait = max(wait, time.Duration(min(u.Minutes, 24*60))*time.Minute)
			}
		}
	}
	return min(wait, maxRetryAfter)
}

func classifyResponse(r apiResponse, to string) (sink.SendResult, error) {
	if r.status/100 == 2 && r.Error.Code == graphCodeNone {
		// This counts even without Meta's id: otherwise the message would be sent twice. Its
		// updates have our id.
		sent := sink.SendResult{ChannelCode: strconv.Itoa(r.status)}
		if len(r.Messages) > 0 {
			sent.ProviderID = r.Messages[0].ID
		}
		return sent, nil
	}
	code := strconv.Itoa(r.Error.Code)
	if r.Error.Code == graphCodeNone {
		code = "HTTP " + strconv.Itoa(r.status)
	}
	text := strings.Join([]string{"WhatsApp answered HTTP", strconv.Itoa(r.status), r.Error.Message, r.Error.Data.Details}, " ")
	cause := errors.New(sink.Summarize(text, to, strings.TrimPrefix(to, "+")))
	err := classifyError(r.status, r.Error.Code, r.Error.Subcode, r.Error.Transient).Err(code, r.retryAfter, cause)
	return sink.SendResult{}, sink.WithResponseExcerpt(err, sink.Excerpt(r.Error.Message+"\n"+r.Error.Data.Details))
}

// noResponseError returns what a call without an answer means. left says that WhatsApp may have got
// something of it.
func noResponseError(ctx context.Context, err error, mayHaveSent bool) error {
	classification := ruleNoConnection
	if mayHaveSent {
		classification = ruleNoResponse
	}
	return classification.ForNoResponse(ctx, err, "WhatsApp did not answer in time.").Err("", 0, err)
}
