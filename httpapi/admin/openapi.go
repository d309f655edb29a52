package admin

import (
	"bytes"
	_ "embed"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"forebay/httpapi/problem"
)

// openAPIBaseYAML holds the parts of the OpenAPI document that cannot be derived from the
// operations.
//
//go:embed shapes.yaml
var openAPIBaseYAML []byte

type jsonObject = map[string]any

// allowedOperations returns the operations that the caller's role may use.
func (req *Request) allowedOperations() []Operation {
	forbidden := func(op Operation) bool { return !op.Allows(req.Role()) }
	return slices.DeleteFunc(slices.Clone(req.handler.operations), forbidden)
}

// listAllowedRoutes returns the routes that the caller may use. The status page uses the list to
// decide which buttons to show.
func listAllowedRoutes(req *Request) (any, error) {
	var routes []string
	for _, op := range req.allowedOperations() {
		routes = append(routes, op.Route)
	}
	return NewListResponse(routes, nil)
}

func serveOpenAPI(req *Request) (any, error) {
	text, err := buildOpenAPI(req.allowedOperations())
	if err != nil {
		return nil, err
	}
	// Ignore the error: the write fails only if the client has disconnected.
	_, _ = req.StreamWriter("application/yaml").Write(text)
	return nil, nil
}

// buildOpenAPI returns an OpenAPI document, as YAML, that describes the given operations. Paths,
// summaries, roles and request headers come from the operations; bodies come from shapes.yaml.
func buildOpenAPI(operations []Operation) ([]byte, error) {
	_, document, _ := bytes.Cut(openAPIBaseYAML, []byte("\n\n")) // skip the file's leading comment
	preamble, rest, _ := bytes.Cut(document, []byte("\nshapes:\n"))
	var shapesByRoute map[string]jsonObject
	if err := yaml.Load(rest, &shapesByRoute); err != nil {
		return nil, fmt.Errorf("read shapes.yaml: %w", err)
	}
	paths := map[string]jsonObject{}
	for _, op := range operations {
		method, route, _ := strings.Cut(op.Route, " ")
		path, parameters := pathTemplate(route)
		if paths[path] == nil {
			paths[path] = jsonObject{"parameters": parameters}
		}
		paths[path][strings.ToLower(method)] = describeOperation(op, shapesByRoute[op.Route])
	}
	text, err := yaml.Dump(jsonObject{"paths": paths})
	return slices.Concat(preamble, []byte("\n"), text), err
}

// pathTemplate converts an httprouter path such as /accounts/:account into an OpenAPI path template
// and the matching parameter objects.
func pathTemplate(route string) (path string, parameters []jsonObject) {
	parts := strings.Split(route, "/")
	for i, part := range parts {
		if name := strings.TrimLeft(part, ":*"); name != part {
			parts[i] = "{" + name + "}"
			parameters = append(parameters, jsonObject{"name": name, "in": "path", "required": true,
				"schema": jsonObject{"type": "string"}})
		}
	}
	return strings.Join(parts, "/"), parameters
}

// describeOperation returns the OpenAPI operation object for op. baseSpec is the route's entry in
// shapes.yaml, if any.
func describeOperation(op Operation, baseSpec jsonObject) jsonObject {
	words := strings.Fields(op.Summary)
	for i, word := range words {
		if name, inPath := strings.CutPrefix(word, ":"); inPath {
			words[i] = "{" + name + "}"
		}
	}
	summary := strings.Join(words, " ")
	var security []jsonObject // alternatives: any one of these roles is sufficient
	for _, role := range Roles {
		if op.Allows(role.Name) {
			security = append(security, jsonObject{"token": []string{role.Name}})
		}
	}
	responses := jsonObject{"2XX": jsonObject{"description": "The operation succeeded."}}
	if declaredResponses, ok := baseSpec["responses"].(jsonObject); ok {
		responses = maps.Clone(declaredResponses)
	}
	for status, response := range responses {
		responses[status] = withDerivedHeaders(op, response.(jsonObject))
	}
	responses["default"] = componentRef("responses", "Problem")

	operationSpec := jsonObject{
		"summary":  strings.ToUpper(summary[:1]) + summary[1:],
		"security": security,
	}
	maps.Copy(operationSpec, baseSpec)
	parameters, _ := operationSpec["parameters"].([]any)
	if op.NeedsConfirmation {
		parameters = append(parameters, componentRef("parameters", "Confirm"))
	}
	for _, name := range append(op.Headers.Names(), problem.HeaderRequestID) {
		parameters = append(parameters, componentRef("parameters", name))
	}
	operationSpec["parameters"], operationSpec["responses"] = parameters, responses
	return operationSpec
}

// withDerivedHeaders returns a copy of response that also has the headers that follow from op's
// declaration. A reference is returned as it is, because its target lists its own headers.
func withDerivedHeaders(op Operation, response jsonObject) jsonObject {
	if response["$ref"] != nil {
		return response
	}
	headers := jsonObject{problem.HeaderRequestID: componentRef("headers", problem.HeaderRequestID)}
	if op.Headers.CallersOf("Idempotency-Key") != 0 {
		headers["Idempotent-Replayed"] = componentRef("headers", "Idempotent-Replayed")
	}
	declared, _ := response["headers"].(jsonObject)
	maps.Copy(headers, declared)
	response = maps.Clone(response)
	response["headers"] = headers
	return response
}

func componentRef(section, name string) jsonObject {
	return jsonObject{"$ref": "#/components/" + section + "/" + name}
}
