package admin

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/problem"
)

// progressMediaType is the media type of a response that reports the progress of an operation. A
// client asks for such a response with the Accept header. The body has one progressLine per line.
const progressMediaType = "application/vnd.forebay.progress+ndjson"

// ProgressInterval is the minimum time before the first progress report, and between two reports.
const ProgressInterval = time.Second

// Progress is a progress report of an operation that handles many messages.
type Progress struct {
	Action string `json:"action"` // what was done to the messages, such as "erased"
	Count  int    `json:"count"`  // the number of messages so far
	// Unit names what Count counts, if that is not messages.
	Unit string `json:"unit,omitzero"`
}

// progressLine is a line of a response with progressMediaType. Exactly one field is set. The last
// line has either Result or Problem, because the status code was sent before the outcome was known.
type progressLine struct {
	Progress *Progress        `json:"progress,omitzero"`
	Result   jsontext.Value   `json:"result,omitzero"` // null if the operation has no response body
	Problem  *problem.Problem `json:"problem,omitzero"`
}

// ReportProgress sends p to the client, if the client has asked for progress reports and
// ProgressInterval has passed. An operation that ends sooner gets an ordinary response.
// ReportProgress must not be called concurrently, nor be combined with StreamWriter.
func (req *Request) ReportProgress(p Progress) {
	wantsProgress := req.HTTP.Header.Get("Accept") == progressMediaType
	if !wantsProgress || time.Since(req.lastProgressAt) < ProgressInterval {
		return
	}
	req.lastProgressAt, req.reportsProgress = time.Now(), true
	req.writeProgressLine(progressLine{Progress: &p})
}

// writeProgressLine ignores write errors. A write fails only if the client has disconnected, which
// also cancels the request's context.
func (req *Request) writeProgressLine(line progressLine) {
	req.beginResponse(progressMediaType)
	_ = json.MarshalEncode(jsontext.NewEncoder(req.w), line)
	_ = http.NewResponseController(req.w).Flush()
}

// readProgressLines reads a response with progressMediaType, passes each progress report to
// onProgress, and returns the operation's response body or problem.
func readProgressLines(body io.Reader, onProgress func(Progress)) (result []byte, _ error) {
	for decoder := jsontext.NewDecoder(body); ; {
		var line progressLine
		switch err := json.UnmarshalDecode(decoder, &line); {
		case errors.Is(err, io.EOF):
			return nil, fmt.Errorf("read progress: %w", io.ErrUnexpectedEOF)
		case err != nil:
			return nil, fmt.Errorf("read progress: %w", err)
		case line.Progress != nil:
			onProgress(*line.Progress)
		case line.Problem != nil:
			return nil, line.Problem
		case line.Result.Kind() == 'n':
			return nil, nil
		default:
			return line.Result, nil
		}
	}
}
