// Package openapitest loads the public API's OpenAPI description for tests.
//
// The published description allows unknown fields in everything that clients receive, so that their
// validators accept later releases. Tests must notice a field that the description lacks, so they
// validate against a stricter copy.
package openapitest

import (
	"maps"
	"slices"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
)

// LoadStrict parses a description, and forbids unknown fields in each of its ReceivedObjects.
func LoadStrict(description []byte) (*openapi3.T, error) {
	doc, err := openapi3.NewLoader().LoadFromData(description)
	if err != nil {
		return nil, err
	}
	for _, object := range ReceivedObjects(doc) {
		if object.AdditionalProperties.Has == nil && object.AdditionalProperties.Schema == nil {
			object.AdditionalProperties.Has = new(false)
		}
	}
	return doc, nil
}

// MustLoadStrict is LoadStrict, but fails the test on an error.
func MustLoadStrict(t testing.TB, description string) *openapi3.T {
	t.Helper()
	doc, err := LoadStrict([]byte(description))
	if err != nil {
		t.Fatalf("parse the OpenAPI description: %v", err)
	}
	return doc
}

// ReceivedObjects returns the schemas with named fields that can occur in a response or a callback.
func ReceivedObjects(doc *openapi3.T) []*openapi3.Schema {
	objects := objectSet{}
	for _, path := range doc.Paths.Map() {
		for _, operation := range path.Operations() {
			for _, response := range operation.Responses.Map() {
				objects.addContent(response.Value.Content)
			}
		}
	}
	for _, callback := range doc.Webhooks {
		objects.addContent(callback.Post.RequestBody.Value.Content)
	}
	objects.add(doc.Components.Schemas["BatchLine"]) // OpenAPI 3.1 cannot refer to the lines of NDJSON
	return slices.Collect(maps.Keys(objects))
}

type objectSet map[*openapi3.Schema]bool

func (s objectSet) addContent(content openapi3.Content) {
	for _, mediaType := range content {
		s.add(mediaType.Schema)
	}
}

// add adds the objects that a schema consists of. ref may be nil.
func (s objectSet) add(ref *openapi3.SchemaRef) {
	if ref == nil || s[ref.Value] {
		return
	}
	schema := ref.Value
	if len(schema.Properties) > 0 {
		s[schema] = true
	}

	for _, property := range schema.Properties {
		s.add(property)
	}
	for _, alternative := range slices.Concat(schema.AnyOf, schema.OneOf) {
		s.add(alternative)
	}
	s.add(schema.Items)
	s.add(schema.AdditionalProperties.Schema)
}
