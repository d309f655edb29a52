package httpapi

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// Portal is the web page on which an account's own customers manage their webhook endpoints.
type Portal interface {
	http.Handler             // serves everything under /portal/
	PublicURL() string       // base URL at which customers reach Forebay; "" if unknown
	EventTypes() []EventType // returns the catalog of event types
}

// EventType is an entry in the catalog of event types that customers can subscribe to.
type EventType struct {
	Name        string         `json:"name"`
	Description string         `json:"description,omitzero"`
	Example     jsontext.Value `json:"example,omitzero"` // an example of the event's data, or nil
}

// PortalLink is the response to POST /v1/portal.
type PortalLink struct {
	URL       string            `json:"url"`
	ExpiresAt message.Timestamp `json:"expires_at"`
}

const (
	defaultPortalLinkSeconds = 3600 // lifetime of a link whose request omits ttl_seconds
	maxPortalLinkSeconds     = 24 * 3600
)

// createPortalLink handles POST /v1/portal, which returns a temporary link to the customer portal.
// The link's access key is placed in the URL fragment, because browsers never send the fragment to
// a server.
func (a *API) createPortalLink(req *apiRequest) error {
	params := struct {
		TTL int64 `json:"ttl_seconds"`
	}{defaultPortalLinkSeconds}
	if err := req.readOptionalJSON(&params); err != nil {
		return err
	}
	if params.TTL < 1 || params.TTL > maxPortalLinkSeconds {
		violation := fmt.Sprintf("must be from 1 to %d", maxPortalLinkSeconds)
		return problem.New(problem.Invalid, "The link's lifetime is not valid.",
			problem.FieldError{Pointer: "#/ttl_seconds", Detail: violation})
	}
	expiresAt := time.Unix(time.Now().Unix()+params.TTL, 0)
	signingKey := BearerToken(req.r.Header)
	key, err := a.cfg.Keys.SignPortalKey(signingKey, req.principal.Account, expiresAt)
	if err != nil {
		return fmt.Errorf("sign portal key: %w", err)
	}
	req.markSecretRead("create a portal link")
	requestOrigin := "http://" + req.r.Host
	if req.r.TLS != nil {
		requestOrigin = "https://" + req.r.Host
	}
	base := strings.TrimSuffix(cmp.Or(a.cfg.Portal.PublicURL(), requestOrigin), "/")
	return req.writeJSON(PortalLink{base + "/portal/#" + key, message.Timestamp{Time: expiresAt}})
}

func (a *API) listEventTypes(req *apiRequest) error {
	return req.writeJSON(map[string][]EventType{"data": a.cfg.Portal.EventTypes()})
}

// exampleData returns the catalog's example for an event type, or a placeholder if there is none.
func exampleData(eventTypes []EventType, eventType string) jsontext.Value {
	i := slices.IndexFunc(eventTypes, func(t EventType) bool { return t.Name == eventType })
	if i >= 0 && len(eventTypes[i].Example) > 0 {
		return eventTypes[i].Example
	}
	return jsontext.Value(`{"test":true}`)
}

// servePortal serves the portal's static files. They are the same for all accounts and require no
// API key.
func (a *API) servePortal(req *apiRequest) error { return req.servePage(a.cfg.Portal) }

func (req *apiRequest) servePage(page http.Handler) error {
	req.discardBody()
	req.status = http.StatusOK
	page.ServeHTTP(statusRecorder{req.w, &req.status}, req.r)
	return nil
}

// statusRecorder wraps an http.ResponseWriter and records the response status for metrics.
type statusRecorder struct {
	http.ResponseWriter
	status *int
}

func (w statusRecorder) WriteHeader(status int) {
	*w.status = status
	w.ResponseWriter.WriteHeader(status)
}
