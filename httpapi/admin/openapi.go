package admin

import (
	"bytes"
	_ "embed"
	"fmt"
	"maps"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// shapes has all of the OpenAPI document that the table of operations does not know.
//
//go:embed shapes.yaml
var shapes []byte

type object = map[string]any

// allowedOperations returns those that the caller may use.
func (x *Request) allowedOperations() []Operation {
	refused := func(op Operation) bool { return !op.Allows(x.Role()) }
	return slices.DeleteFunc(slices.Clone(x.handler.operations), refused)
}

// allowedRoutes tells the status page which buttons to offer.
func allowedRoutes(x *Request) (any, error) {
	var routes []string
	for _, op := range x.allowedOperations() {
		routes = append(routes, op.Route)
	}
	return ListOf(routes, nil)
}

func serveOpenAPI(x *Request) (any, error) {
	text, err := openAPI(x.allowedOperations())
	if err != nil {
		return nil, err
	}
	_, _ = x.Stream("application/yaml").Write(text) // an error means that the caller has left
	return nil, nil
}

// openAPI describes operations. Paths, summaries and roles are their own, and bodies and answers
// are those of shapes.yaml.
func openAPI(operations []Operation) ([]byte, error) {
	_, document, _ := bytes.Cut(shapes, []byte("\n\n")) // after the comment
	head, rest, _ := bytes.Cut(document, []byte("\nshapes:\n"))
	var byRoute map[string]object
	if err := yaml.Load(rest, &byRoute); err != nil {
		return nil, fmt.Errorf("read shapes.yaml: %w", err)
	}
	paths := map[string]object{}
	for _, op := range operations {
		method, route, _ := strings.Cut(op.Route, " ")
		path, parameters := templateOf(route)
		if paths[path] == nil {
			paths[path] = object{"parameters": parameters}
		}
		paths[path][strings.ToLower(method)] = describe(op, byRoute[op.Route])
	}
	text, err := yaml.Dump(object{"paths": paths})
	return slices.Concat(head, []byte("\n"), text), err
}

// templateOf returns the path of a route as OpenAPI writes it, and its parameters.
func templateOf(route string) (path string, parameters []object) {
	parts := strings.Split(route, "/")
	for i, part := range parts {
		if name := strings.TrimLeft(part, ":*"); name != part {
			parts[i] = "{" + name + "}"
			parameters = append(parameters, object{"name": name, "in": "path", "required": true,
				"schema": object{"type": "string"}})
		}
	}
	return strings.Join(parts, "/"), parameters
}

func describe(op Operation, shape object) object {
	words := strings.Fields(op.Words)
	for i, word := range words {
		if name, inPath := strings.CutPrefix(word, ":"); inPath {
			words[i] = "{" + name + "}"
		}
	}
	summary := strings.Join(words, " ")
	var security []object // any one of them will do
	for _, role := range Roles {
		if op.Allows(role.Name) {
			security = append(security, object{"token": []string{role.Name}})
		}
	}
	responses := object{"2XX": object{"description": "It is done."}}
	if given, ok := shape["responses"].(object); ok {
		responses = maps.Clone(given)
	}
	responses["default"] = object{"$ref": "#/components/responses/Problem"}

	described := object{"summary": strings.ToUpper(summary[:1]) + summary[1:], "security": security}
	maps.Copy(described, shape)
	described["responses"] = responses
	return described
}
