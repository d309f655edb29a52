//go:build system

package api

import (
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/test/testenv/openapitest"
)

// clientMethods gives the clients' method for each operation of the API. An operation without one
// is left to the method "request", which passes on whatever it is given.
var clientMethods = map[string]string{
	"submitMessage": "send", "submitBatch": "send_batch",
	"getMessage": "messages.get", "listMessages": "messages.list",
	"cancelMessage": "messages.cancel", "cancelByReference": "messages.cancel_by_reference",
	"countByReference": "messages.count_by_reference",
	"listSuppressions": "suppressions.list",
	"suppress":         "suppressions.add", "unsuppress": "suppressions.remove",
	"createEndpoint": "endpoints.create", "listEndpoints": "endpoints.list",
	"getEndpoint": "endpoints.get", "changeEndpoint": "endpoints.update",
	"deleteEndpoint": "endpoints.delete", "testEndpoint": "endpoints.test",
	"enableEndpoint": "endpoints.enable", "disableEndpoint": "endpoints.disable",
	"getEndpointSecret": "endpoints.secret", "rotateEndpointSecret": "endpoints.rotate_secret",
	"createPortalLink": "portal_link",
	"listProviders":    "providers.list", "getProvider": "providers.get",
	"setProviderSettings": "providers.set", "deleteProviderSettings": "providers.delete",

	"resendMessage": "", "resendToEndpoint": "", "getEndpointDelivery": "", "listEventTypes": "",
	"importSuppressions": "", "usage": "", "getLimits": "", "rotateKey": "",
	"getEndpointHealth": "", "retryEndpoint": "",
}

// The clients set the query parameters of these operations themselves.
var operationsWithFixedQuery = []string{"submitBatch", "listSuppressions"}

func (s *clientScenario) loadOpenAPI() *openapi3.T {
	doc := openapitest.MustLoadStrict(s.t, s.node.MustGet("/openapi.yaml"))
	return doc
}

// checkNoFieldIsDropped calls each method with every field and query parameter in openapi.yaml.
func (s *clientScenario) checkNoFieldIsDropped() {
	doc := s.loadOpenAPI()
	for path, item := range doc.Paths.Map() {
		for verb, operation := range item.Operations() {
			method, known := clientMethods[operation.OperationID]
			if !known && strings.HasPrefix(path, "/v1/") {
				s.t.Errorf("clientMethods lacks the operation %s", operation.OperationID)
			}
			if method == "" {
				continue
			}
			var schema *openapi3.SchemaRef
			if method == "send_batch" {
				schema = doc.Components.Schemas["Submission"]
			} else if operation.RequestBody != nil {
				schema = operation.RequestBody.Value.Content.Get("application/json").Schema
			}
			s.expectInputsArrive(verb, path, operation, fillSchema(schema, false))
			if verb == http.MethodPatch { // where an empty field differs from an omitted one
				s.expectInputsArrive(verb, path, operation, fillSchema(schema, true))
			}
		}
	}
}

// clientRequest is what a client has sent.
type clientRequest struct {
	Verb, Path, Key string
	Query           map[string]any
	Body            jsontext.Value
}

func (s *clientScenario) expectInputsArrive(
	verb, path string, operation *openapi3.Operation, body any,
) {
	method := clientMethods[operation.OperationID]
	fields, _ := body.(map[string]any)
	args, options, query := []any{}, clientOptions{}, map[string]any{}
	if before, rest, found := strings.Cut(path, "{"); found {
		_, after, _ := strings.Cut(rest, "}")
		args, path = append(args, "a b+c"), before+"a b+c"+after
	}
	hasFixedQuery := slices.Contains(operationsWithFixedQuery, operation.OperationID)
	for _, p := range operation.Parameters {
		if p.Value.In != openapi3.ParameterInQuery || hasFixedQuery {
			continue
		}
		value := fillSchema(p.Value.Schema, false)
		query[p.Value.Name] = strings.Trim(string(convertJSON[jsontext.Value](s.t, value)), `"`)
		if p.Value.Required {
			args = append(args, value)
		} else {
			options[p.Value.Name] = value
		}
	}
	switch method {
	case "send", "providers.set":
		args = append(args, fields)
	case "send_batch":
		args = append(args, []any{fields})
	default:
		maps.Copy(options, fields)
	}

	requests := make(chan clientRequest, 1)
	s.inject(func(w http.ResponseWriter, r *http.Request) {
		got := clientRequest{r.Method, r.URL.Path, r.Header.Get("Idempotency-Key"), map[string]any{}, nil}
		for name, values := range r.URL.Query() {
			got.Query[name] = values[0]
		}
		got.Body, _ = io.ReadAll(r.Body)
		requests <- got
		w.WriteHeader(http.StatusTeapot)
	})
	s.call(method, options, args...)
	got := <-requests
	s.expect("request of "+method, got.Verb+" "+got.Path, verb+" "+path)
	if !hasFixedQuery {
		s.expect("query of "+method, got.Query, query)
	}
	if fields != nil {
		sent := convertJSON[map[string]any](s.t, got.Body)
		if method == "send" { // a single message has its key in a header
			sent["idempotency_key"] = strings.Trim(got.Key, `"`)
		}
		s.expect("body of "+method, sent, fields)
	}
}

// fillSchema returns a JSON value that has every field that the schema lists, and one more wherever
// it allows others. If empty is true, the fields are "", false, [] and so on.
func fillSchema(ref *openapi3.SchemaRef, empty bool) any {
	if ref == nil {
		return nil
	}
	schema := ref.Value
	choose := func(full, zero any) any { return map[bool]any{false: full, true: zero}[empty] }
	switch {
	case len(schema.AnyOf) > 0:
		return fillSchema(schema.AnyOf[0], empty)
	case len(schema.Enum) > 0:
		return schema.Enum[0]
	case schema.Format == "date-time" || strings.HasSuffix(ref.Ref, "/Time"):
		return "2026-11-23T13:20:00.123Z"
	case schema.Type.Includes("integer"):
		return choose(7.0, 0.0)
	case schema.Type.Includes("boolean"):
		return !empty
	case schema.Type.Includes("array"):
		return choose([]any{fillSchema(schema.Items, empty)}, []any{})
	case schema.Type.Includes("object"):
		object := map[string]any{}
		for name, property := range schema.Properties {
			object[name] = fillSchema(property, empty)
		}
		if others := schema.AdditionalProperties; others.Schema != nil {
			object["other"] = choose(fillSchema(others.Schema, empty), nil)
		} else if others.Has == nil || *others.Has {
			object["other"] = []any{"a", 0.0, false}
		}
		return object
	}
	return choose("ab+c", "") // also valid base64
}
