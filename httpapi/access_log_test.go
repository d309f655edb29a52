package httpapi

import (
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/go-json-experiment/json"
	dto "github.com/prometheus/client_model/go"

	"forebay/raftstate/endpoint"
)

// Only allowlisted request values appear in logs and metrics. The test calls every operation in
// openapi.yaml with a unique marker in each path parameter, query parameter, header and body field,
// and then searches the log output and the metric labels for the markers.
func TestOnlyAllowlistedValuesAreLogged(t *testing.T) {
	t.Parallel()
	allowlisted := []string{"path-id", "head-X-Request-Id", "head-User-Agent"}
	for path, item := range openAPIDoc(t).Paths.Map() {
		for method, operation := range item.Operations() {
			for _, key := range []string{validAPIKey, "secret-key"} {
				f := newFixture(t, func(c *Config) {
					c.AccessLogSampleRate = 1
					c.Messages.(*fakeMessageService).fakeMessageOperations = &fakeMessageOperations{}
					c.Endpoints = fakeEndpoints{endpoint.NewState()}
					c.Hooks = &fakeHookHandler{}
				})
				target, query, header := path, "?any=query-any",
					[]string{"Authorization", "Bearer " + key, "User-Agent", "head-User-Agent"}
				for _, p := range slices.Concat(item.Parameters, operation.Parameters) {
					switch name := p.Value.Name; p.Value.In {
					case "path":
						target = strings.Replace(target, "{"+name+"}", "path-"+name, 1)
					case "query":
						query += "&" + name + "=query-" + name
					case "header":
						if name != "Authorization" {
							header = append(header, name, "head-"+name)
						}
					}
				}
				body := ""
				if operation.RequestBody != nil {
					for contentType, content := range operation.RequestBody.Value.Content {
						text, err := json.Marshal(sampleWithTraceableStrings(content.Schema.Value, "body", 0))
						if err != nil {
							t.Fatal(err)
						}
						body, header = string(text), append(header, "Content-Type", contentType)
					}
				}
				for _, target := range []string{target, target + query, "/path-unknown" + target + query} {
					f.callHandler(method, target, body, header...)
				}
				output := f.logOutput.String() + gatherMetricLabels(t, f)
				for _, name := range allowlisted {
					output = strings.ReplaceAll(output, name, "")
				}
				for _, text := range []string{"path-", "query-", "head-", "body-", "secret-key"} {
					if _, followingText, leaked := strings.Cut(output, text); leaked {
						t.Errorf("%s %s: %s%.20s is in the log or the metrics: %s",
							method, path, text, followingText, output)
					}
				}
				if strings.Count(output, `"msg":"request"`) != 3 {
					t.Errorf("%s %s: not every request is logged: %s", method, path, output)
				}
			}
		}
	}
}

// sampleWithTraceableStrings returns a value that matches the schema s. Each string in the value is
// a marker whose text identifies where in the value the string appears.
func sampleWithTraceableStrings(s *openapi3.Schema, name string, depth int) any {
	switch {
	case s.Enum != nil:
		return s.Enum[0]
	case s.Type.Is("object") && depth < 5:
		object := map[string]any{}
		for member, schema := range s.Properties {
			object[member] = sampleWithTraceableStrings(schema.Value, name+"-"+member, depth+1)
		}
		if s.AdditionalProperties.Schema != nil {
			object[name+"-name"] = sampleWithTraceableStrings(s.AdditionalProperties.Schema.Value,
				name+"-value", depth+1)
		}
		return object
	case s.Type.Is("array"):
		return []any{sampleWithTraceableStrings(s.Items.Value, name, depth+1)}
	case s.Type.Is("integer"), s.Type.Is("number"):
		return 1
	case s.Type.Is("boolean"):
		return true
	}
	return name + "-text"
}

func gatherMetricLabels(t *testing.T, f *fixture) (text string) {
	t.Helper()
	families, err := f.registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, family := range families {
		for _, m := range family.Metric {
			text += formatLabels(m)
		}
	}
	return text
}

func formatLabels(m *dto.Metric) (text string) {
	for _, l := range m.Label {
		text += l.GetName() + "=" + l.GetValue() + "\n"
	}
	return text
}
