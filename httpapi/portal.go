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

// Portal is what the page for a platform's customers needs beside the routes of endpoints.
type Portal struct {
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
	linkSeconds    = 3600 // for which a link is valid, unless its request says otherwise
	maxLinkSeconds = 24 * 3600
)

// portalLink answers POST /v1/portal. The key stands behind #, which browsers send to nobody.
func (a *API) portalLink(x *exchange) error {
	if x.who.ViaLink {
		return problem.New(problem.Forbidden, "The key of a link cannot make another link.")
	}
	order := struct {
		TTL int64 `json:"ttl_seconds"`
	}{linkSeconds}
	if err := x.readOptional(&a.others, &order); err != nil {
		return err
	}
	if order.TTL < 1 || order.TTL > maxLinkSeconds {
		rule := fmt.Sprintf("must be from 1 to %d", maxLinkSeconds)
		return problem.New(problem.Invalid, "The link is not valid.",
			problem.FieldError{Pointer: "#/ttl_seconds", Detail: rule})
	}
	ends := time.Unix(time.Now().Unix()+order.TTL, 0)
	key, err := a.cfg.Keys.SignLink(Bearer(x.r.Header), x.who.Account, ends)
	if err != nil {
		return fmt.Errorf("sign a link: %w", err)
	}
	asked := "http://" + x.r.Host
	if x.r.TLS != nil {
		asked = "https://" + x.r.Host
	}
	base := strings.TrimSuffix(cmp.Or(a.cfg.Portal.PublicURL(), asked), "/")
	return x.writeJSON(PortalLink{base + "/portal/#" + key, message.Timestamp{Time: ends}})
}

func (a *API) eventTypes(x *exchange) error {
	return x.writeJSON(map[string][]EventType{"data": a.cfg.Portal.EventTypes()})
}

// example returns the payload that the catalogue has for a type, or nil.
func (p Portal) example(eventType string) []byte {
	all := p.EventTypes()
	if i := slices.IndexFunc(all, func(t EventType) bool { return t.Name == eventType }); i >= 0 {
		return all[i].Example
	}
	return nil
}

// page serves the files of the page. They are the same for everybody, and need no key.
func (a *API) page(x *exchange) error {
	x.finishBody()
	x.status = http.StatusOK
	a.cfg.Portal.Page.ServeHTTP(noting{x.w, &x.status}, x.r)
	return nil
}

// noting is a response whose status is noted, for the metrics.
type noting struct {
	http.ResponseWriter
	status *int
}

func (n noting) WriteHeader(status int) {
	*n.status = status
	n.ResponseWriter.WriteHeader(status)
}
