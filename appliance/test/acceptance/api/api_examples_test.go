package api

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/getkin/kin-openapi/openapi3"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
)

// These tests send every request that the API reference prefills, each for a new account. They find the operations
// in /openapi.yaml. A new one needs code here only if it takes a new kind of ID or secret. The network is
// simulated, so no request to an example's URL or address leaves the process.

// needsProviderPattern matches the paths that cannot succeed until the operator has configured a provider.
var needsProviderPattern = regexp.MustCompile(`^/(v1/providers|hooks|unsubscribe)/`)

func TestAPIExamplesSucceedInDevelopmentMode(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		file := appliancetest.NewConfigFile(t, "")
		file.WriteWithOverride("environment", "development", "")
		n := appliancetest.StartFromFile(t, file, func(o *appliance.Options) {
			var err error
			o.Files.DevDataDir = o.Config.DataDir
			o.Config, _, err = o.Files.Load()
			must(t, "load the defaults of development mode", err)
		})
		receiver := appliancetest.NewWebhookReceiver(t)

		for i, e := range findAPIExamples(t, n) {
			if needsProviderPattern.MatchString(e.path) {
				continue
			}
			n.APIKey = appliancetest.EnsureAccount(t, n.Admin, fmt.Sprint("reader", i), "development")
			e.checkSucceeds(t, n, e.createObjects(n, receiver.URL))
		}
	})
}

func TestAPIExamplesSucceedWithProviders(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const secret = acceptance.ReplySecret
		tenants := acceptance.NewTenantFixture(t)
		tenants.Providers["wa"].WhatsApp.VerifyToken = secret
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, tenants.Configure, acceptance.WithSMTPRelay(relay),
			func(c *config.Config) { c.Channels.Bounces.Secret = secret })

		for i, e := range findAPIExamples(t, n) {
			if !needsProviderPattern.MatchString(e.path) {
				continue
			}
			tenant := tenants.AddTenant(n, fmt.Sprint("reader", i), "sms", "email")
			replyURL, err := url.Parse(tenant.Set("sms", fmt.Sprint(i)).ReplyURL)
			must(t, "parse the reply URL", err)
			typed := map[string]string{
				"hub.verify_token":    secret,
				"X-Hub-Signature-256": fakes.HubSignature(secret, []byte(e.body)),
				"Authorization":       "Bearer " + secret,
				"token":               path.Base(replyURL.Path),
			}
			if strings.HasPrefix(e.path, "/unsubscribe/") {
				newsletter := acceptance.EmailTo("ann@example.org")
				newsletter["unsubscribe"] = true
				tenant.WaitForStatus(tenant.MustSubmit(newsletter), "sent")
				link := regexp.MustCompile(`/unsubscribe/[^>]+`).FindString(acceptance.LastEmail(relay).Text)
				typed["token"] = path.Base(link)
			}
			e.checkSucceeds(t, tenant.Node, typed)
		}
	})
}

// apiExample is an operation with one of the examples of its body, if it has a body.
type apiExample struct {
	name            string
	method, path    string
	needsKey        bool
	parameters      openapi3.Parameters
	mediaType, body string
}

func findAPIExamples(t *testing.T, n *appliancetest.Node) (examples []apiExample) {
	doc, err := openapi3.NewLoader().LoadFromData([]byte(n.MustGet("/openapi.yaml")))
	must(t, "parse the OpenAPI description", err)

	for route, item := range doc.Paths.Map() {
		for method, op := range item.Operations() {
			e := apiExample{name: op.OperationID, method: method, path: route, needsKey: len(*op.Security) > 0,
				parameters: slices.Concat(item.Parameters, op.Parameters)}
			if op.RequestBody == nil {
				examples = append(examples, e)
				continue
			}
			for mediaType, content := range op.RequestBody.Value.Content {
				bodies := exampleBodies(t, mediaType, content)
				if len(bodies) == 0 {
					t.Errorf("%s has no example for %s, so the viewer invents one", op.OperationID, mediaType)
				}
				for name, body := range bodies {
					e.name = fmt.Sprintf("%s (%s %s)", op.OperationID, mediaType, name)
					e.mediaType, e.body = mediaType, body
					examples = append(examples, e)
				}
			}
		}
	}

	slices.SortFunc(examples, func(a, b apiExample) int { return strings.Compare(a.name, b.name) })
	return examples
}

// exampleBodies returns the text of each example, by name.
func exampleBodies(t *testing.T, mediaType string, content *openapi3.MediaType) map[string]string {
	bodies := map[string]string{}
	add := func(name string, value any) {
		text, isText := value.(string)
		if mediaType == "application/json" || !isText {
			encoded, err := json.Marshal(value)
			must(t, "encode an example", err)
			text = string(encoded)
		}
		bodies[name] = text
	}

	if content.Example != nil {
		add("example", content.Example)
	}
	for name, example := range content.Examples {
		add(name, example.Value.Value)
	}
	return bodies
}

// prefilledValue returns what Swagger UI puts in a parameter's field, or "" if it leaves the field empty.
func prefilledValue(p *openapi3.Parameter) string {
	for _, value := range []any{p.Example, p.Schema.Value.Example, p.Schema.Value.Default} {
		if value != nil {
			return fmt.Sprint(value)
		}
	}
	return ""
}

// createObjects gives the account an endpoint and a message on which the operation can act. It returns their IDs by
// parameter name.
func (e apiExample) createObjects(n *appliancetest.Node, receiverURL string) map[string]string {
	endpointID, _ := n.AddEndpoint(receiverURL)
	fields := map[string]any{"channel": "webhook", "to": endpointID, "body": "{}"}
	if p := e.parameters.GetByInAndName(openapi3.ParameterInQuery, "client_ref"); p != nil && prefilledValue(p) != "" {
		fields["client_ref"] = prefilledValue(p)
	}
	if strings.HasSuffix(e.path, "/cancel") {
		fields["send_at"] = time.Now().Add(time.Hour)
	}
	messageID := n.MustSubmit(fields)
	time.Sleep(time.Second)

	if strings.HasPrefix(e.path, "/v1/endpoints/") {
		return map[string]string{"id": endpointID, "message": messageID}
	}
	return map[string]string{"id": messageID}
}

// checkSucceeds sends the request. typed holds, by name, the IDs and secrets that no example can know. They fill
// only the fields that the viewer leaves empty.
func (e apiExample) checkSucceeds(t *testing.T, n *appliancetest.Node, typed map[string]string) {
	target, query, header := e.path, url.Values{}, map[string]string{}
	if e.needsKey {
		header["Authorization"] = "Bearer " + n.APIKey
	}
	if e.mediaType != "" {
		header["Content-Type"] = e.mediaType
	}

	for _, ref := range e.parameters {
		p := ref.Value
		value := prefilledValue(p)
		if value == "" {
			value = typed[p.Name]
		}
		switch {
		case len(p.Examples) > 0:
			t.Errorf("%s: the parameter %s has `examples`, but this test sends only `example`", e.name, p.Name)
		case value == "" && p.Required:
			t.Errorf("%s has no example for the required parameter %s", e.name, p.Name)
			return
		case value == "":
		case p.In == openapi3.ParameterInPath:
			target = strings.Replace(target, "{"+p.Name+"}", url.PathEscape(value), 1)
		case p.In == openapi3.ParameterInQuery:
			query.Set(p.Name, value)
		default:
			header[p.Name] = value
		}
	}
	if len(query) > 0 {
		target += "?" + query.Encode()
	}

	var headerPairs []string
	for _, name := range slices.Sorted(maps.Keys(header)) {
		headerPairs = append(headerPairs, name, header[name])
	}
	status, response := n.RequestWithoutDefaultHeaders(e.method, target, e.body, headerPairs...)
	if status >= http.StatusBadRequest {
		t.Errorf("%s: %s %s %s: got %d %s", e.name, e.method, target, e.body, status, response)
	} else if e.mediaType == "application/x-ndjson" {
		lineCount := strings.Count(strings.TrimSpace(e.body), "\n") + 1
		if got := strings.Count(response, `"status":"accepted"`); got != lineCount {
			t.Errorf("%s: %d of %d lines were accepted: %s", e.name, got, lineCount, response)
		}
	}
}
