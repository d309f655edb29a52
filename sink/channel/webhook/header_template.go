package webhook

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"text/template"
	"time"

	"golang.org/x/net/http/httpguts"

	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/wal/message"
)

// headerTemplate is a parsed entry of Settings.SignatureHeaders. Its name is the header's.
type headerTemplate struct{ *template.Template }

// headerData is the data that header templates are executed with. The manual lists the fields and
// methods in moving.md.
type headerData struct {
	ID, Type, Body string
	Time           time.Time // of the attempt, in UTC

	// secrets holds the endpoint's active secrets, newest first. It is empty for a webhook to a
	// URL. The account's secret must not be used instead: with the HMAC of a body of their choice,
	// senders could forge callbacks for any future time, and use them after losing their key.
	secrets []string
}

// digest is the raw result of an HMAC.
type digest string

var headerFuncs = template.FuncMap{
	"hex":    func(d digest) string { return hex.EncodeToString([]byte(d)) },
	"base64": func(d digest) string { return base64.StdEncoding.EncodeToString([]byte(d)) },
}

var errNoEndpoint = errors.New("the webhook has no endpoint")

// Timestamp returns the value of the header webhook-timestamp.
func (d headerData) Timestamp() int64 { return d.Time.Unix() }

// HMACs returns the HMAC-SHA256 of the concatenated arguments for each secret, oldest first.
func (d headerData) HMACs(first any, rest ...any) ([]digest, error) {
	if len(d.secrets) == 0 {
		return nil, errNoEndpoint
	}
	var digests []digest
	for _, plaintext := range slices.Backward(d.secrets) {
		key, err := secret.DecodeSigningKey(plaintext)
		if err != nil {
			return nil, err
		}
		mac := hmac.New(sha256.New, key)
		fmt.Fprint(mac, first)
		for _, part := range rest {
			fmt.Fprint(mac, part)
		}
		digests = append(digests, digest(mac.Sum(nil)))
	}
	return digests, nil
}

// HMAC is for schemes that have room for only one signature. It uses the newest secret. Such a
// receiver usually knows only one, and must not be cut off for a day once it has switched.
func (d headerData) HMAC(first any, rest ...any) (digest, error) {
	digests, err := d.HMACs(first, rest...)
	if err != nil {
		return "", err
	}
	return digests[len(digests)-1], nil
}

// isReplaceable reports whether the operator may set a header that an endpoint may not. Receivers
// choose a parser by the one, and firewalls recognize a sender by the other.
func isReplaceable(name string) bool {
	return strings.EqualFold(name, "Content-Type") || strings.EqualFold(name, "User-Agent")
}

func parseHeaderTemplate(name, source string) (*template.Template, error) {
	if isReplaceable(name) {
		name = http.CanonicalHeaderKey(name) // or net/http would add its own User-Agent
	}
	return template.New(name).Funcs(headerFuncs).Parse(source)
}

// render returns the header's value, or "" if the header is to be omitted.
func (t headerTemplate) render(data headerData) (string, error) {
	var text strings.Builder
	if err := t.Execute(&text, data); errors.Is(err, errNoEndpoint) {
		return "", nil
	} else if err != nil {
		return "", err
	}
	value := strings.TrimSpace(text.String())
	if strings.ContainsFunc(value, func(r rune) bool { return r < ' ' || r > '~' }) {
		return "", errors.New("the result is not one line of ASCII text; " +
			"write a signature as {{.HMAC .Body | hex}} or {{.HMAC .Body | base64}}")
	}
	return value, nil
}

// ValidateSignatureHeader checks an entry of Settings.SignatureHeaders, by rendering it for a
// sample webhook with and without an event type.
func ValidateSignatureHeader(name, source string) error {
	isReserved := endpoint.IsReservedHeader(name) && !isReplaceable(name)
	if isReserved || !httpguts.ValidHeaderFieldName(name) {
		return errors.New("is reserved for Forebay or the HTTP connection; use another header")
	}
	if strings.TrimSpace(source) == "" {
		return errors.New("is empty; give a template such as '{{.HMAC .Body | hex}}'")
	}
	parsed, err := parseHeaderTemplate(name, source)
	if err != nil {
		return invalidTemplateError(err)
	}
	sample := headerData{ID: message.ID{}.String(), Body: "{\n}", Time: time.Unix(1e9, 0).UTC(),
		secrets: []string{string(secret.SigningSecretFromText("sample"))}}
	for _, sample.Type = range []string{"invoice.paid", ""} {
		if _, err := (headerTemplate{parsed}).render(sample); err != nil {
			return invalidTemplateError(err)
		}
	}
	return nil
}

func invalidTemplateError(err error) error {
	_, text := sink.SplitTemplateError(err)
	return errors.New("invalid template: " + strings.NewReplacer(
		" in type webhook.headerData",
		"; available fields: .ID, .Type, .Timestamp, .Time, .Body, .HMAC, .HMACs",
		"webhook.digest", "HMAC").Replace(text))
}

// renderSignatureHeaders returns the values of Settings.SignatureHeaders for an attempt at the time
// now, by name. The error is a delivery error.
func (c *Channel) renderSignatureHeaders(
	r *message.Record, target *deliveryTarget, now time.Time,
) (map[string]string, error) {
	if len(c.headerTemplates) == 0 || r.IsCallback {
		return nil, nil
	}
	data := headerData{ID: r.WebhookIDHeader(), Type: r.Type, Body: r.Body, Time: now.UTC()}
	if target.endpoint != nil {
		data.secrets = target.secrets.ActiveSecrets(now)
	}
	values := make(map[string]string, len(c.headerTemplates))
	for _, t := range c.headerTemplates {
		value, err := t.render(data)
		if err != nil {
			// Validation does not reach every branch. Keep retrying until an operator has fixed it.
			return nil, sink.Classification{
				Outcome: sink.OutcomeTemporaryFailure, Code: "channel_unavailable",
				Text: "The sender could not sign the request.",
			}.ToErrorWithoutResponse(fmt.Errorf("channels.webhook.signature_headers.%s: %w",
				t.Name(), invalidTemplateError(err)))
		}
		values[t.Name()] = value
	}
	return values, nil
}

// encodedDigestPattern matches a digest in hex, or in Base64 without its padding.
var encodedDigestPattern = regexp.MustCompile(`[A-Za-z0-9+/]{43,}`)

// signatureDigests returns the HMACs that must be redacted from a response. The sender chooses the
// body, so an HMAC of it can be a valid webhook-signature for another ID and time.
func (t deliveryTarget) signatureDigests() (digests []string) {
	for _, value := range t.signatureHeaders {
		digests = append(digests, encodedDigestPattern.FindAllString(value, -1)...)
	}
	return digests
}
