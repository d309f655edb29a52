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

// TestOnlyWhatIsDeclaredIsLogged makes a request of every operation in the document, in which each
// text of the path, the query, the head and the body is unique, and looks for these texts in the
// log and the metrics.
func TestOnlyWhatIsDeclaredIsLogged(t *testing.T) {
	t.Parallel()
	declared := []string{"path-id", "head-X-Request-Id", "head-User-Agent"}
	for path, item := range document(t).Paths.Map() {
		for method, operation := range item.Operations() {
			for _, key := range []string{goodKey, "secret-key"} {
				w := newWorld(t, func(c *Config) {
					c.AccessLogSampleRate, c.Messages.(*memoryMessages).memoryLife, c.Endpoints, c.Hooks = 1, &memoryLife{}, group{endpoint.NewState()}, &memoryHook{}
				})
				target, query, head := path, "?any=query-any", []string{"Authorization", "Bearer " + key, "User-Agent", "head-User-Agent"}
				for _, p := range slices.Concat(item.Parameters, operation.Parameters) {
					switch name := p.Value.Name; p.Value.In {
					case "path":
						target = strings.Replace(target, "{"+name+"}", "path-"+name, 1)
					case "query":
						query += "&" + name + "=query-" + name
					case "header":
						if name != "Authorization" {
							head = append(head, name, "head-"+name)
						}
					}
				}
				body := ""
				if operation.RequestBody != nil {
					for kind, content := range operation.RequestBody.Value.Content {
						text, err := json.Marshal(filled(content.Schema.Value, "body", 0))
						if err != nil {
							t.Fatal(err)
						}
						body, head = string(text), append(head, "Content-Type", kind)
					}
				}
				for _, target := range []string{target, target + query, "/path-unknown" + target + query} {
					w.callHandler(method, target, body, head...)
				}
				found := w.logged.String() + metricsOf(t, w)
				for _, name := range declared {
					found = strings.ReplaceAll(found, name, "")
				}
				for _, text := range []string{"path-", "query-", "head-", "body-", "secret-key"} {
					if _, after, is := strings.Cut(found, text); is {
						t.Errorf("%s %s: %s%.20s is in the log or the metrics: %s", method, path, text, after, found)
					}
				}
				if strings.Count(found, `"msg":"request"`) != 3 {
					t.Errorf("%s %s: not every request is logged: %s", method, path, found)
				}
			}
		}
	}
}

// filled returns a value of a schema in which every text says where it stands.
func filled(s *openapi3.Schema, name string, depth int) any {
	switch {
	case s.Enum != nil:
		return s.Enum[0]
	case s.Type.Is("object") && depth < 5:
		all := map[string]any{}
		for member, schema := range s.Properties {
			all[member] = filled(schema.Value, name+"-"+member, depth+1)
		}
		if s.AdditionalProperties.Schema != nil {
			all[name+"-name"] = filled(s.AdditionalProperties.Schema.Value, name+"-value", depth+1)
		}
		return all
	case s.Type.Is("array"):
		return []any{filled(s.Items.Value, name, depth+1)}
	case s.Type.Is("integer"), s.Type.Is("number"):
		return 1
	case s.Type.Is("boolean"):
		return true
	}
	return name + "-text"
}

func metricsOf(t *testing.T, w *world) (text string) {
	t.Helper()
	all, err := w.registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, family := range all {
		for _, m := range family.Metric {
			text += labels(m)
		}
	}
	return text
}

func labels(m *dto.Metric) (text string) {
	for _, l := range m.Label {
		text += l.GetName() + "=" + l.GetValue() + "\n"
	}
	return text
}
