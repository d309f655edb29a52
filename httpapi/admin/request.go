package admin

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"mime"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/julienschmidt/httprouter"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
	"forebay/wal/message"
)

const (
	maxBody      = 64 << 10         // bytes of a request's body
	writeTimeout = 30 * time.Second // for an answer, or for each piece of a stream
	retryAfter   = 5 * time.Second
)

// adapter makes handlers into those of net/http: it authenticates callers, answers, and logs.
type adapter struct {
	current func(message.AccountName) message.AccountID // the account that has a name now
	public  func(error) error                           // turns errors that the caller may see into problems
	log     *slog.Logger
	record  *Record
	done    *slog.Logger // writes to the record
	paths   []string     // of all routes
}

type request struct {
	*adapter
	w      http.ResponseWriter
	r      *http.Request
	id     string
	by     caller
	owner  message.AccountID // the account that the path names; empty if it names none
	notes  []slog.Attr       // about a change, for the log
	status int               // of the answer (default 200, or 204 without a body)
	begun  bool              // the handler writes the answer itself

	discloses bool           // see disclosing
	words     string         // of the route
	shownBody map[string]any // as it may be logged
}

type handler func(*request) (any, error)

// authenticator returns a request's caller. The error is a *problem.Problem if that may not make
// it.
type authenticator func(*http.Request) (caller, error)

func (x *request) note(key string, value any) { x.notes = append(x.notes, slog.Any(key, value)) }

// param returns a part of the path. Handlers have the account in owner.
func (x *request) param(name string) string {
	return httprouter.ParamsFromContext(x.r.Context()).ByName(name)
}

// account returns the id of the account that has a name now, or that would get it. The name comes
// from the caller; without one there is no id.
func (a *adapter) account(text string) (message.AccountID, error) {
	if text == "" {
		return "", nil
	}
	name, err := nameOf(text)
	if err != nil {
		return "", err
	}
	return a.current(name), nil
}

// accountInPath returns the id of the account that the path names, if the route has one. An empty
// part of the path names none: with /accounts//keys, it would stand for the platform keys.
func (x *request) accountInPath() (message.AccountID, error) {
	for _, part := range httprouter.ParamsFromContext(x.r.Context()) {
		if part.Key == "account" {
			name, err := nameOf(part.Value)
			if err != nil {
				return "", err
			}
			return x.current(name), nil
		}
	}
	return "", nil
}

// nameOf reads the name of an account that a caller has written in a path, a parameter or a body.
func nameOf(text string) (message.AccountName, error) {
	name, ok := message.ParseAccountName(text)
	if !ok {
		return name, problem.New(problem.Invalid, fmt.Sprintf("%q is not the name of an account", text),
			problem.Field{Pointer: "#/id", Detail: message.NameRule})
	}
	return name, nil
}

// with makes a handler for requests with a JSON body, which may be left out. shown names the members whose values may be
// logged.
func with[T any](shown string, handle func(*request, T) (any, error)) handler {
	return func(x *request) (any, error) {
		var body T
		if x.r.ContentLength != 0 {
			if err := x.decode(&body, shown); err != nil {
				return nil, err
			}
		}
		return handle(x, body)
	}
}

// decode reads the body, and notes for the log what may be shown of it.
func (x *request) decode(into any, shown string) error {
	kind, _, err := mime.ParseMediaType(x.r.Header.Get("Content-Type"))
	if err != nil || kind != "application/json" {
		return problem.New(problem.UnsupportedMediaType, "send application/json")
	}
	body, err := io.ReadAll(http.MaxBytesReader(x.w, x.r.Body, maxBody))
	if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
		return problem.New(problem.TooLarge, "the body is larger than 64 KiB")
	}
	if err != nil {
		return problem.New(problem.Malformed, "the body could not be read")
	}
	http.NewResponseController(x.w).SetReadDeadline(time.Time{}) // as in serve
	if err := json.Unmarshal(body, into, json.RejectUnknownMembers(true)); err != nil {
		return problem.FromJSON(err)
	}
	_, free := into.(*map[string]any)
	x.shownBody = shownOf(body, strings.Fields(shown), free)
	x.note("body", x.shownBody)
	return nil
}

const hidden = "…" // stands in the log for what was there, and is not shown

// shownOf returns a body as it may be logged: the values of the others are hidden. If the body is free, so that the caller may
// have made up their names, they are left out.
func shownOf(body []byte, names []string, free bool) map[string]any {
	said := map[string]any{}
	_ = json.Unmarshal(body, &said) // decode has just done it
	for name, value := range said {
		if _, object := value.(map[string]any); !object && slices.Contains(names, name) {
			continue
		}
		said[name] = hidden
		if free {
			delete(said, name)
		}
	}
	return said
}

// shown returns the method and path of a request as they may be logged.
func (a *adapter) shown(r *http.Request) string {
	for _, path := range a.paths {
		if text, ok := httpapi.ShownPath(path, r.URL.Path, pathShown); ok {
			return r.Method + " " + text
		}
	}
	return r.Method + " " + hidden
}

type List[T any] struct {
	Data []T `json:"data"`
}

func listOf[T any](data []T, err error) (any, error) { return List[T]{data}, err }

func done(err error) (any, error) { return nil, err }

// begin begins the answer. The client must read it, or the next piece of it, within writeTimeout.
func (x *request) begin(kind string) {
	x.begun = true
	x.w.Header().Set("Content-Type", kind)
	http.NewResponseController(x.w).SetWriteDeadline(time.Now().Add(writeTimeout))
}

// serve authenticates the caller, sends the answer or the problem, and logs the request. Without who, anybody may call.
func (a *adapter) serve(who authenticator, words string, handle handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		x := &request{adapter: a, w: w, r: r, words: words, id: problem.RequestID(r.Header)}
		header := w.Header()
		header.Set(problem.HeaderRequestID, x.id)
		header.Set("Cache-Control", "no-store")
		header.Set("X-Content-Type-Options", "nosniff")
		if r.ContentLength == 0 {
			// The read deadline of a request that has been read would end a long audit: net/http would think that its caller
			// has gone.
			http.NewResponseController(w).SetReadDeadline(time.Time{})
		}
		err := a.public(problem.Contain(func(x *request) error { return x.answer(who, handle) }, x))
		p := problemOf(err)
		a.logged(x, p, err)
		switch {
		case err == nil:
		case x.begun: // cut the answer off, so that nobody takes it for complete
			panic(http.ErrAbortHandler)
		default:
			x.refuse(p)
		}
	})
}

// answer runs the handler and sends its answer. After an error there is no answer, or only a part of it.
func (x *request) answer(who authenticator, handle handler) (err error) {
	if who != nil {
		x.by, err = who(x.r)
	}
	if err == nil && x.changes() {
		err = crossOrigin(x.r)
	}
	if err == nil {
		x.owner, err = x.accountInPath()
	}
	if err != nil {
		return err
	}
	if who != nil {
		wire.Hold(x.r.Context())
	}
	v, err := handle(x)
	if err != nil || x.begun {
		return err
	}
	if v == nil {
		x.w.WriteHeader(cmp.Or(x.status, http.StatusNoContent))
		return nil
	}
	text, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		return err
	}
	if tagged, ok := v.(interface{ ETag() string }); ok {
		x.w.Header().Set("ETag", tagged.ETag())
	}
	x.begin("application/json")
	if x.status != 0 {
		x.w.WriteHeader(x.status)
	}
	x.w.Write(append(text, '\n')) // an error means that the caller has left
	return nil
}

// match returns the version that the caller wants to change (If-Match: RFC 9110, section 13.1.1), if it names one.
func (x *request) match() string { return strings.Trim(x.r.Header.Get("If-Match"), `"*`) }

func (x *request) changes() bool {
	return x.r.Method != http.MethodGet && x.r.Method != http.MethodHead
}

// crossOrigin refuses changes that another site's page sends: the browser would add a stored password to them.
func crossOrigin(r *http.Request) error {
	if err := http.NewCrossOriginProtection().Check(r); err != nil {
		return problem.New(problem.Forbidden, "changes cannot come from another site's page")
	}
	return nil
}

func problemOf(err error) *problem.Problem {
	if err == nil {
		return nil
	}
	p := problem.New(problem.Unavailable, "a part of the appliance does not work at the moment; its log says which")
	given, ok := errors.AsType[*problem.Problem](err)
	switch {
	case ok && given.Cause == nil:
		*p = *given
	case errors.Is(err, message.ErrNotFound):
		p = problem.New(problem.NotFound, "there is no such message")
	case errors.Is(err, httpapi.ErrNotCancelable):
		p = problem.New(problem.NotCancelable, "the message is being sent, or is final already")
	case errors.Is(err, httpapi.ErrAway):
		p.Detail = "the message is on another node, which does not answer now; see `forebay cluster status`"
	case errors.Is(err, message.ErrUnavailable):
		p.Detail = "the store does not answer now"
	}
	if p.Code.Status() == http.StatusServiceUnavailable {
		p.RetryAfter = retryAfter
	}
	return p
}

func (x *request) refuse(p *problem.Problem) {
	if p.Code == problem.Unauthenticated {
		ask := []string{`Bearer realm="forebay"`, `Basic realm="forebay", charset="UTF-8"`}
		if mode := x.r.Header.Get("Sec-Fetch-Mode"); mode != "" && mode != "navigate" {
			ask = ask[:1] // the page asks for the token itself, so the browser must not
		}
		x.w.Header()["WWW-Authenticate"] = ask
	}
	x.begin(problem.ContentType)
	p.Write(x.w, x.id)
}

// logged logs each change, each attempt at one, and every fault of the appliance itself.
func (a *adapter) logged(x *request, p *problem.Problem, err error) {
	attrs := []slog.Attr{slog.String("request", a.shown(x.r)), slog.String("actor", x.by.actor),
		slog.String("request_id", x.id)}
	if remote := x.r.RemoteAddr; remote != "" && remote != "@" { // callers on the socket have no address
		attrs = append(attrs, slog.String("remote", remote))
	}
	if p != nil {
		attrs = append(attrs, slog.String("code", string(p.Code)))
	}
	level, text, recorded := slog.LevelDebug, "admin: request", x.discloses || x.changes()
	switch {
	case p != nil && p.Code.Status() >= http.StatusInternalServerError:
		level, text = slog.LevelError, "admin: request failed"
	case p != nil && (p.Code == problem.Unauthenticated || p.Code == problem.Forbidden):
		level, text = slog.LevelWarn, "admin: access refused"
		recorded = x.r.Header.Get("Authorization") != "" && a.record.loginFails()
	case x.changes() && p != nil:
		level, text = slog.LevelInfo, "admin: change refused"
	case x.changes():
		level, text = slog.LevelInfo, "admin: change"
	}
	attrs = append(attrs, x.notes...)
	if recorded {
		a.done.With("what", x.what()).LogAttrs(x.r.Context(), slog.LevelInfo, text, attrs...)
	}
	if level == slog.LevelError {
		attrs = append(attrs, slog.Any("error", err)) // not for the record, which is kept for longer
	}
	a.log.LogAttrs(x.r.Context(), level, text, attrs...)
}

const (
	recordSize  = 16 << 20 // bytes, after which the file is full
	recordShown = 500      // lines
)

// Record is the file that says who did what, with a JSON object in each line. Lines are only added. A full file is kept as
// Path.1 until the next one is full.
type Record struct {
	Path string
	Node uint16

	refused atomic.Int64 // when a login has failed last, in Unix seconds
	mu      sync.Mutex   // is held while a line is written
}

// Write adds a line. It does not sync the file: the disk may hang, and operators must be able to find out why.
func (r *Record) Write(line []byte) (n int, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if info, err := os.Stat(r.Path); err == nil && info.Size() >= recordSize {
		_ = os.Rename(r.Path, r.Path+".1") // if this fails, the file goes on growing
	}
	f, err := os.OpenFile(r.Path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err == nil {
		n, err = f.Write(line)
		err = errors.Join(err, f.Close())
	}
	return n, err
}

// Recorded is the answer to GET /record: what all nodes have recorded, the newest first.
type Recorded struct {
	Data       []jsontext.Value `json:"data"`
	Unanswered []string         `json:"unanswered,omitempty"` // the nodes that do not answer
}

func (r *Record) Latest() (lines []jsontext.Value) {
	text, _ := os.ReadFile(r.Path) // before the first line there is no file
	all := slices.Collect(bytes.Lines(text))
	for _, line := range slices.Backward(all[max(0, len(all)-recordShown):]) {
		lines = append(lines, line)
	}
	return lines
}

// loginFails reports whether a failed login is recorded. That is so once a second, as otherwise anybody could fill the file.
func (r *Record) loginFails() bool {
	now := time.Now().Unix()
	return r.refused.Swap(now) != now
}

// disclosing makes a handler whose callers are recorded, because its answers show texts, recipients or secrets.
func disclosing(handle handler) handler {
	return func(x *request) (any, error) {
		x.discloses = true
		return handle(x)
	}
}

var errNoPath = problem.New(problem.NotFound, "there is nothing at this path")
