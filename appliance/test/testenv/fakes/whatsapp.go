package fakes

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"
	"unicode/utf8"

	"forebay/appliance/test/testenv/sim"
)

// The credentials, phone number ID and API version that WhatsAppServer expects.
const (
	WhatsAppToken     = "EAAG-a-token"
	WhatsAppNumberID  = "106540352242922"
	WhatsAppVersion   = "v23.0"
	WhatsAppAppSecret = "an-app-secret"
)

// These are faults that WhatsAppServer can inject. The server also supports FaultDropAfterAccept,
// FaultDropBeforeRead, FaultHang, FaultTrickleResponse, FaultHugeBody, FaultRedirect, and the
// faults that WhatsAppErrorFault returns.
const (
	FaultProxyErrorPage Fault = "proxy error page" // responds with a proxy's HTML 502 page
	// Accepts the message and responds 200 with no body.
	FaultEmptyBody Fault = "empty body"
	// FaultNoMessageID makes the server accept the message and respond 200 without a message ID.
	FaultNoMessageID Fault = "no ID"
	// FaultStatusUpdatesBeforeResponse makes the server post a message's status updates before it
	// responds to the send request.
	FaultStatusUpdatesBeforeResponse Fault = "updates before response"
	// FaultStatusUpdatesThenDisconnect makes the server post the status updates and then close the
	// connection without responding.
	FaultStatusUpdatesThenDisconnect Fault = "updates then drop"
	// FaultNoStatusUpdates makes the server accept the message but never post a status update for
	// it.
	FaultNoStatusUpdates Fault = "no updates"
	// FaultFailQualityAssessment makes the server accept the message, hold it for quality
	// assessment, and then report it as failed.
	FaultFailQualityAssessment Fault = "held for assessment"
)

// WhatsAppErrorFault returns a fault that responds with the given HTTP status and Graph API error
// code and subcode.
func WhatsAppErrorFault(status, code, subcode int) Fault {
	return Fault(fmt.Sprintf("graph %d %d %d 0", status, code, subcode))
}

// WhatsAppErrorWithRetryAfter is like WhatsAppErrorFault, but also sets the Retry-After header.
func WhatsAppErrorWithRetryAfter(status, code, seconds int) Fault {
	return Fault(fmt.Sprintf("graph %d %d 0 %d", status, code, seconds))
}

// WhatsAppAsyncFailure returns a fault that makes the server accept the message and later post a
// "failed" status update with the given error code.
func WhatsAppAsyncFailure(code int) Fault { return Fault(fmt.Sprintf("async %d", code)) }

// WhatsAppServer is a fake of the WhatsApp Cloud API. It validates requests strictly, enforces
// Meta's rate limits, and posts signed status updates. It shuffles the updates, duplicates some and
// omits others.
type WhatsAppServer struct {
	DeliveryLog
	FaultRules *FaultRules

	server        *httptest.Server
	done          chan struct{}
	postsInFlight sync.WaitGroup
	client        *http.Client

	mu      sync.Mutex
	token   string
	hookURL string // the URL that status updates are posted to; if empty, none are posted
	rng     *rand.Rand
	// requirementsByTemplate maps a template's "name/language" to the components and parameters
	// that the template requires.
	requirementsByTemplate map[string]string
	messageCount           int
	lastBody               []byte // the body of the last accepted request
	lastTraceParent        string // the traceparent header of the last accepted request
	limits                 whatsAppLimits
	updates                statusUpdateState
}

// NewWhatsAppServer starts a WhatsAppServer on a loopback port and stops it when the test ends.
// seed determines the random choices that the server makes when it posts status updates.
func NewWhatsAppServer(t testing.TB, seed uint64, rules *FaultRules) *WhatsAppServer {
	t.Helper()
	w := &WhatsAppServer{FaultRules: rules, done: make(chan struct{}), token: WhatsAppToken,
		rng: rand.New(rand.NewPCG(seed, 2)), client: sim.Client(t),
		requirementsByTemplate: map[string]string{"order_shipped/en_US": "body text text", "hello/en": "",
			"login_code/en": "body text button/url text",
			"invoice/de":    "header document body text:name text:amount button/url text"}, limits: newWhatsAppLimits(),
		updates: statusUpdateState{finalStatuses: map[string][]string{}, callbackData: map[string]string{}}}
	w.client.Timeout = 10 * time.Second
	w.server = sim.NewUnstartedServer(t, w)
	w.server.Config.ErrorLog = discardLogger()
	w.server.Start()
	t.Cleanup(func() {
		close(w.done)
		w.postsInFlight.Wait()
		w.client.CloseIdleConnections()
		w.server.CloseClientConnections()
		w.server.Close()
	})
	return w
}

// URL returns the value to use for channels.whatsapp.base_url.
func (w *WhatsAppServer) URL() string { return w.server.URL }

// SetToken replaces the access token that the server accepts.
func (w *WhatsAppServer) SetToken(token string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.token = token
}

// PostUpdatesTo sets the URL that status updates are posted to.
func (w *WhatsAppServer) PostUpdatesTo(url string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.hookURL = url
}

// LastBody returns the body of the last accepted request.
func (w *WhatsAppServer) LastBody() []byte {
	w.mu.Lock()
	defer w.mu.Unlock()
	return bytes.Clone(w.lastBody)
}

// LastTraceParent returns the traceparent header of the last accepted request.
func (w *WhatsAppServer) LastTraceParent() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.lastTraceParent
}

var e164Pattern = regexp.MustCompile(`^\+[1-9]\d{6,14}$`)

// userIDPattern follows "Business-scoped user IDs" in Meta's documentation, as do the fields
// recipient, user_id and recipient_user_id.
var userIDPattern = regexp.MustCompile(`^[A-Z]{2}(\.ENT)?\.[[:alnum:]]{1,128}$`)

type whatsAppRequest struct {
	Product       string `json:"messaging_product"`
	RecipientType string `json:"recipient_type"`
	To            string `json:"to"`
	UserID        string `json:"recipient"`
	Type          string `json:"type"`
	Text          *struct {
		PreviewURL bool   `json:"preview_url"`
		Body       string `json:"body"`
	} `json:"text"`
	Template *struct {
		Name     string `json:"name"`
		Language struct {
			Code string `json:"code"`
		} `json:"language"`
		Components []whatsAppComponent `json:"components"`
	} `json:"template"`
	Image    *whatsAppMedia `json:"image"`
	Video    *whatsAppMedia `json:"video"`
	Audio    *whatsAppMedia `json:"audio"`
	Document *whatsAppMedia `json:"document"`
	Sticker  *whatsAppMedia `json:"sticker"`
	Context  *struct {
		MessageID string `json:"message_id"`
	} `json:"context"`
	CallbackData string `json:"biz_opaque_callback_data"`
}

// recipient returns the phone number or, if there is none, the user ID.
func (r *whatsAppRequest) recipient() string { return cmp.Or(r.To, r.UserID) }

// identify adds the recipient to an object in a response or a status update.
func (r *whatsAppRequest) identify(object map[string]any, phoneField, userIDField string) map[string]any {
	if r.To != "" {
		object[phoneField] = r.To[1:]
	} else {
		object[userIDField] = r.UserID
	}
	return object
}

// messageID returns the Forebay message ID, which precedes the signature in the callback data.
func (r *whatsAppRequest) messageID() string {
	id, _, _ := strings.Cut(r.CallbackData, ".")
	return id
}

// whatsAppComponent is a component of a template message, with the parameter types from Meta's
// reference (Cloud API, "Template messages").
type whatsAppComponent struct {
	Type       string `json:"type"`
	SubType    string `json:"sub_type"`
	Index      any    `json:"index"`
	Parameters []struct {
		Type     string         `json:"type"`
		Name     string         `json:"parameter_name"`
		Text     string         `json:"text"`
		Payload  string         `json:"payload"`
		Coupon   string         `json:"coupon_code"`
		Image    *whatsAppMedia `json:"image"`
		Video    *whatsAppMedia `json:"video"`
		Document *whatsAppMedia `json:"document"`
		Location map[string]any `json:"location"`
	} `json:"parameters"`
}

type whatsAppMedia struct {
	Link     string `json:"link"`
	ID       string `json:"id"`
	Caption  string `json:"caption"`
	Filename string `json:"filename"`
}

// isValid reports whether the media has either a link or an ID, but not both, as the API requires.
func (m *whatsAppMedia) isValid() bool { return m != nil && (m.Link == "") != (m.ID == "") }

// ServeHTTP implements http.Handler.
func (w *WhatsAppServer) ServeHTTP(rw http.ResponseWriter, req *http.Request) {
	body, err := io.ReadAll(io.LimitReader(req.Body, 1<<20))
	if err != nil {
		return
	}
	var msg whatsAppRequest
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.DisallowUnknownFields()
	decodeErr := decoder.Decode(&msg)
	fault := w.FaultRules.nextFault(msg.recipient())
	if fault == FaultDropBeforeRead {
		panic(http.ErrAbortHandler)
	}
	if code, subcode, reason := w.validateRequest(req, &msg, decodeErr); reason != "" {
		w.recordViolation("%s: %s", req.URL.Path, reason)
		writeGraphError(rw, 400, code, subcode, reason)
		return
	}
	if status, code, reason := w.enforceLimits(&msg, time.Now()); code != 0 {
		writeGraphError(rw, status, code, 0, reason)
		return
	}
	w.respond(rw, req, fault, &msg, body)
}

// validateRequest returns the error code, subcode and reason with which Meta's real API would
// reject the request. reason is empty if the request is valid.
func (w *WhatsAppServer) validateRequest(
	req *http.Request, msg *whatsAppRequest, decodeErr error,
) (code, subcode int, reason string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case req.Header.Get("Authorization") != "Bearer "+w.token:
		return 190, 463, "the access token is not valid"
	case req.URL.Path != "/"+WhatsAppVersion+"/"+WhatsAppNumberID+"/messages" || req.Method != http.MethodPost:
		return 100, 33, "no such object: " + req.Method + " " + req.URL.Path
	case req.Header.Get("Content-Type") != "application/json" || decodeErr != nil:
		return 100, 0, fmt.Sprintf("invalid JSON body or content type: %v", decodeErr)
	case req.Header.Get("Idempotency-Key") != "":
		return 100, 0, "an Idempotency-Key header would make net/http retry the request"
	case msg.Product != "whatsapp" || msg.RecipientType != "individual":
		return 100, 0, "invalid messaging_product or recipient_type"
	case msg.To == "" && !userIDPattern.MatchString(msg.UserID):
		return 131009, 0, "to is missing, and recipient is not a user ID: " + msg.UserID
	case msg.To != "" && !e164Pattern.MatchString(msg.To):
		return 131009, 0, "to is not E.164: " + msg.To
	case len(msg.CallbackData) > 512 || msg.CallbackData == "":
		return 131009, 0, "biz_opaque_callback_data is empty or too long"
	}
	switch msg.Type {
	case "text":
		if msg.Text == nil || msg.Text.Body == "" || utf8.RuneCountInString(msg.Text.Body) > 4096 {
			return 131009, 0, "text.body is empty or too long"
		}
	case "template":
		return w.validateTemplate(msg)
	default:
		media, isKnownType := map[string]*whatsAppMedia{
			"image": msg.Image, "video": msg.Video, "audio": msg.Audio, "document": msg.Document,
			"sticker": msg.Sticker,
		}[msg.Type]
		if !isKnownType {
			return 131051, 0, "unsupported type " + msg.Type
		}
		if !media.isValid() {
			return 131009, 0, msg.Type + " must have a link or an id"
		}
	}
	return 0, 0, ""
}

func (w *WhatsAppServer) validateTemplate(msg *whatsAppRequest) (code, subcode int, reason string) {
	t := msg.Template
	if t == nil {
		return 131008, 0, "template is missing"
	}
	want, ok := w.requirementsByTemplate[t.Name+"/"+t.Language.Code]
	if !ok {
		return 132001, 0, "no template " + t.Name + " in " + t.Language.Code
	}
	got := ""
	for _, c := range t.Components {
		got += " " + strings.TrimSuffix(c.Type+"/"+c.SubType, "/")
		if c.Type == "button" && fmt.Sprint(c.Index) != "0" {
			return 132012, 0, "the button index must be 0"
		}
		for _, p := range c.Parameters {
			if p.Type == "text" &&
				(p.Text == "" || strings.ContainsAny(p.Text, "\n\t") || strings.Contains(p.Text, "     ")) {
				return 132018, 0, "a text parameter is empty or contains disallowed whitespace"
			}
			if utf8.RuneCountInString(p.Text) > 1024 {
				return 132005, 0, "a text parameter is longer than 1024 characters"
			}
			if p.Type == "image" && !p.Image.isValid() || p.Type == "document" && !p.Document.isValid() {
				return 132012, 0, "a " + p.Type + " without a link or an id"
			}
			got += " " + strings.TrimSuffix(p.Type+":"+p.Name, ":")
		}
	}
	if got = strings.TrimSpace(got); got != want {
		return 132000, 0, fmt.Sprintf("got template components %q, want %q", got, want)
	}
	return 0, 0, ""
}

func writeGraphError(rw http.ResponseWriter, status, code, subcode int, details string) {
	e := map[string]any{"message": fmt.Sprintf("(#%d) an error", code), "type": "OAuthException", "code": code,
		"fbtrace_id": "Az8or2yhqkZfEZ",
		"error_data": map[string]any{"messaging_product": "whatsapp", "details": details}}
	if subcode != 0 {
		e["error_subcode"] = subcode
	}
	rw.Header().Set("Content-Type", "application/json")
	rw.WriteHeader(status)
	_ = json.NewEncoder(rw).Encode(map[string]any{"error": e})
}

func (w *WhatsAppServer) respond(
	rw http.ResponseWriter, req *http.Request, fault Fault, msg *whatsAppRequest, body []byte,
) {
	if rest, ok := strings.CutPrefix(string(fault), "graph "); ok {
		var status, code, subcode, retryAfter int
		if _, err := fmt.Sscan(rest, &status, &code, &subcode, &retryAfter); err != nil {
			panic("fakes: unknown fault: " + string(fault))
		}
		if retryAfter > 0 {
			rw.Header().Set("Retry-After", strconv.Itoa(retryAfter))
		}
		writeGraphError(rw, status, code, subcode, "fault injected by the test")
		return
	}
	if fault == FaultRedirect {
		rw.Header().Set("Location", "http://169.254.169.254/latest")
		rw.WriteHeader(http.StatusTemporaryRedirect)
		return
	}
	if fault == FaultProxyErrorPage {
		rw.Header().Set("Content-Type", "text/html")
		rw.WriteHeader(http.StatusBadGateway)
		_, _ = io.WriteString(rw, "<html><body>502 Bad Gateway</body></html>")
		return
	}
	w.mu.Lock()
	w.messageCount++
	w.lastBody, w.lastTraceParent = body, req.Header.Get("Traceparent")
	id := "wamid." + strconv.Itoa(w.messageCount) + "." + strings.TrimPrefix(msg.To, "+")
	w.mu.Unlock()
	w.recordAcceptedID(msg.messageID())
	w.scheduleUpdates(id, msg, fault)
	switch fault {
	case FaultDropAfterAccept, FaultStatusUpdatesThenDisconnect:
		panic(http.ErrAbortHandler)
	case FaultHang:
		select {
		case <-req.Context().Done():
		case <-w.done:
		}
		return
	case FaultEmptyBody:
		return
	case FaultHugeBody:
		_, _ = rw.Write(bytes.Repeat([]byte("x"), 10<<20))
		return
	case FaultTrickleResponse:
		w.trickleBody(rw, req)
		return
	}
	rw.Header().Set("Content-Type", "application/json")
	response := map[string]any{
		"messaging_product": "whatsapp",
		"contacts":          []any{msg.identify(map[string]any{"input": msg.recipient()}, "wa_id", "user_id")},
	}
	if fault != FaultNoMessageID {
		messageEntry := map[string]any{"id": id}
		if fault == FaultFailQualityAssessment {
			messageEntry["message_status"] = "held_for_quality_assessment"
		}
		response["messages"] = []any{messageEntry}
	}
	_ = json.NewEncoder(rw).Encode(response)
}

// trickleBody writes the response one byte at a time until the client disconnects.
func (w *WhatsAppServer) trickleBody(rw http.ResponseWriter, req *http.Request) {
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for {
		if _, err := rw.Write([]byte(" ")); err != nil {
			return
		}
		if http.NewResponseController(rw).Flush() != nil {
			return
		}
		select {
		case <-tick.C:
		case <-req.Context().Done():
			return
		case <-w.done:
			return
		}
	}
}
