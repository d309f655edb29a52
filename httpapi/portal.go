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

// PortalConfig is what the page for a platform's customers needs beside the routes of endpoints.
type PortalConfig struct {
	Page       http.Handler       // serves all below /portal/
	PublicURL  func() string      // where customers reach the appliance; empty if that is not known
	EventTypes func() []EventType // the catalogue
}

// EventType is an entry of the catalogue from which customers choose.
type EventType struct {
	Name        string         `json:"name"`
	Description string         `json:"description,omitzero"`
	Example     jsontext.Value `json:"example,omitzero"` // a payload, or nil
}

// PortalLink is the answer to POST /v1/portal.
type PortalLink struct {
	URL       string            `json:"url"`
	ExpiresAt message.Timestamp `json:"expires_at"`
}

const (
	defaultPortalLinkSeconds = 3600 // for which a link is valid, unless its request says otherwise
	maxPortalLinkSeconds     = 24 * 3600
)

// createPortalLink answers POST /v1/portal. The key stands behind #, which browsers send to nobody.
func (a *API) createPortalLink(req *apiRequest) error {
	if req.principal.ViaLink {
		return problem.New(problem.Forbidden, "The key of a link cannot make another link.")
	}
	params := struct {
		TTL int64 `json:"ttl_seconds"`
	}{defaultPortalLinkSeconds}
	if err := req.readOptionalJSON(&a.otherBodies, &params); err != nil {
		return err
	}
	if params.TTL < 1 || params.TTL > maxPortalLinkSeconds {
		violation := fmt.Sprintf("must be from 1 to %d", maxPortalLinkSeconds)
		return problem.New(problem.Invalid, "The link is not valid.",
			problem.FieldError{Pointer: "#/ttl_seconds", Detail: violation})
	}
	expiresAt := time.Unix(time.Now().Unix()+params.TTL, 0)
	key, err := a.cfg.Keys.SignPortalKey(BearerToken(req.r.Header), req.principal.Account, expiresAt)
	if err != nil {
		return fmt.Errorf("sign a link: %w", err)
	}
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

// examplePayload returns the payload that the catalogue has for a type, or nil.
func (p PortalConfig) examplePayload(eventType string) []byte {
	eventTypes := p.EventTypes()
	if i := slices.IndexFunc(eventTypes, func(t EventType) bool { return t.Name == eventType }); i >= 0 {
		return eventTypes[i].Example
	}
	return nil
}

// servePortal serves the files of the page. They are the same for everybody, and need no key.
func (a *API) servePortal(req *apiRequest) error {
	req.discardBody()
	req.status = http.StatusOK
	a.cfg.Portal.Page.ServeHTTP(statusRecorder{req.w, &req.status}, req.r)
	return nil
}

// statusRecorder is a response whose status is noted, for the metrics.
type statusRecorder struct {
	http.ResponseWriter
	status *int
}

func (w statusRecorder) WriteHeader(status int) {
	*w.status = status
	w.ResponseWriter.WriteHeader(status)
}
