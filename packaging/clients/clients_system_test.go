//go:build system

// Package clients tests that working clients can be generated from the OpenAPI description. The
// clients from oapi-codegen (Go) and openapi-typescript must compile and must send the example
// messages in the manual unchanged. The generated files of Forebay's own clients must be current.
package clients

import (
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"

	// The generated Go client imports these packages. Importing them here keeps them in go.mod.
	_ "github.com/oapi-codegen/runtime"
	_ "github.com/oapi-codegen/runtime/types"
	_ "go.yaml.in/yaml/v3"
)

const openAPIPath = "../../httpapi/openapi.yaml"

// nodeModulesDir is where `make test-system` installs the dependencies in package.json.
const nodeModulesDir = "../../bin/clients/node_modules"

func TestGeneratedFilesAreCurrent(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath(nodeModulesDir + "/.bin/tsc"); err != nil {
		t.Skip("tsc is not installed")
	}
	dir := t.TempDir()
	runCommand(t, "../..", "packaging/clients/generate.sh", dir)
	err := fs.WalkDir(os.DirFS(dir), ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		generated, err := os.ReadFile(filepath.Join(dir, path))
		committed, _ := os.ReadFile(filepath.Join("../..", path)) // a missing file is stale too
		if string(committed) != string(generated) {
			t.Errorf("%s is stale; run `make generate`", path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// readManualExamples returns the JSON of every example message in the manual.
func readManualExamples(t *testing.T) (examples []string) {
	t.Helper()
	pages, err := filepath.Glob("../doc/*.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, page := range pages {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, block := range regexp.MustCompile("(?s)```json\n(\\{\"channel\".*?)```").
			FindAllStringSubmatch(string(text), -1) {
			examples = append(examples, block[1])
		}
	}
	if !strings.Contains(strings.Join(examples, ""), "login_code") {
		t.Fatalf("found %d example messages in the manual, but not the login_code example", len(examples))
	}
	return examples
}

// TestGeneratedClientsSendManualExamples builds each client, runs it with the URL of a test server,
// and compares the requests that the server receives with the manual's examples.
func TestGeneratedClientsSendManualExamples(t *testing.T) {
	for name, build := range map[string]func(t *testing.T, dir string, examples []string) *exec.Cmd{
		"go": buildGoClient, "typescript": buildTypeScriptClient,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			want := readManualExamples(t)
			var got []string
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				body, _ := io.ReadAll(r.Body)
				got = append(got, string(body))
				if r.URL.Path != "/v1/messages" || r.Header.Get("Content-Type") != "application/json" {
					t.Errorf("got a request to %s with Content-Type %s, want /v1/messages and application/json",
						r.URL, r.Header.Get("Content-Type"))
				}
				w.Header().Set("Content-Type", "application/json")
				w.WriteHeader(http.StatusAccepted)
				fmt.Fprint(w,
					`{"id":"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f","status":"accepted",`+
						`"accepted_at":"2026-11-23T13:20:00.123Z"}`)
			}))
			defer server.Close()
			client := build(t, t.TempDir(), want)
			client.Args = append(client.Args, server.URL)
			if out, err := client.CombinedOutput(); err != nil {
				t.Fatalf("run client: %v\n%s", err, out)
			}
			if len(got) != len(want) {
				t.Fatalf("client sent %d messages, want %d", len(got), len(want))
			}
			for i := range want {
				if sent, example := parseMessage(t, got[i]),
					parseMessage(t, want[i]); !reflect.DeepEqual(sent, example) {
					t.Errorf("sent %v, want %v", sent, example)
				}
			}
		})
	}
}

// parseMessage decodes a message as Forebay interprets it: a null field is the same as a missing
// field.
func parseMessage(t *testing.T, text string) map[string]any {
	t.Helper()
	var m map[string]any
	if err := json.Unmarshal([]byte(text), &m); err != nil {
		t.Fatalf("%s: %v", text, err)
	}
	return dropNullFields(m).(map[string]any)
}

// dropNullFields recursively deletes the null members of the objects in a decoded JSON value.
func dropNullFields(v any) any {
	switch v := v.(type) {
	case map[string]any:
		for name, member := range v {
			if member == nil {
				delete(v, name)
			} else {
				v[name] = dropNullFields(member)
			}
		}
	case []any:
		for i := range v {
			v[i] = dropNullFields(v[i])
		}
	}
	return v
}

// runCommand runs a command in dir and returns its standard output. Standard error is kept
// separate, because the go command reports module downloads there.
func runCommand(t *testing.T, dir, name string, args ...string) []byte {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.Command(name, args...)
	cmd.Dir = dir
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s %s: %v\n%s%s", name, strings.Join(args, " "), err, out, &stderr)
	}
	return out
}

func writeFile(t *testing.T, dir, name, text string) {
	t.Helper()
	if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// buildGoClient generates and builds a Go client, and returns the command that runs it. The client
// decodes the examples into the generated types and fails on any field that those types lack.
func buildGoClient(t *testing.T, dir string, examples []string) *exec.Cmd {
	generated := runCommand(t, ".", "go", "tool", "oapi-codegen", "-generate", "types,client", "-package", "main",
		openAPIPath)
	writeFile(t, dir, "client.go", string(generated))
	writeFile(t, dir, "main.go", `package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"strings"
)

func main() {
	client, err := NewClientWithResponses(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	for _, example := range []string{`+quoteAll(examples)+`} {
		var m Submission
		in := json.NewDecoder(strings.NewReader(example))
		in.DisallowUnknownFields()
		if err := in.Decode(&m); err != nil {
			log.Fatal(err)
		}
		resp, err := client.SubmitMessageWithResponse(context.Background(), nil, m)
		if err != nil || resp.JSON202 == nil || resp.JSON202.Status != "accepted" {
			log.Fatal(resp, err)
		}
	}
}
`)
	// Reuse this module's go.mod and go.sum, which already list the client's dependencies.
	for _, name := range []string{"go.mod", "go.sum"} {
		text, err := os.ReadFile("../" + name)
		if err != nil {
			t.Fatal(err)
		}
		writeFile(t, dir, name, string(text))
	}
	runCommand(t, dir, "go", "build", "-o", "client", ".")
	return exec.Command(filepath.Join(dir, "client"))
}

// quoteAll formats the examples as a comma-separated list of Go string literals.
func quoteAll(examples []string) string {
	var literals []string
	for _, e := range examples {
		literals = append(literals, fmt.Sprintf("%q", e))
	}
	return strings.Join(literals, ", ")
}

// buildTypeScriptClient generates and compiles a TypeScript client, and returns the command that
// runs the client. The examples are embedded in the source code as literals, so that the compiler
// checks them against the generated types.
func buildTypeScriptClient(t *testing.T, dir string, examples []string) *exec.Cmd {
	toolsDir, err := filepath.Abs(nodeModulesDir + "/.bin")
	if err != nil {
		t.Fatal(err)
	}
	for _, program := range []string{
		"node", filepath.Join(toolsDir, "openapi-typescript"), filepath.Join(toolsDir, "tsc"),
	} {
		if _, err := exec.LookPath(program); err != nil {
			t.Skipf("%s is not installed", filepath.Base(program))
		}
	}
	specPath, err := filepath.Abs(openAPIPath)
	if err != nil {
		t.Fatal(err)
	}
	runCommand(t, dir, filepath.Join(toolsDir, "openapi-typescript"), specPath, "-o", "forebay.ts")
	writeFile(t, dir, "package.json", `{"type":"module"}`)
	writeFile(t, dir, "client.ts", `import type { components, webhooks } from "./forebay.js";

type Callback = webhooks["message"]["post"]["requestBody"]["content"]["application/json"];
export const deliveredTo = (c: Callback): string | undefined => (c.type === "message.delivered" ? c.data.to : undefined);

declare const process: { argv: string[] };
const examples: components["schemas"]["Submission"][] = [`+strings.Join(examples, ",\n")+`];
for (const m of examples) {
  const response = await fetch(process.argv[2] + "/v1/messages", {
    method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(m) });
  const receipt: components["schemas"]["Receipt"] = await response.json();
  if (receipt.status !== "accepted") throw new Error(receipt.status);
}
`)
	runCommand(t, dir, filepath.Join(toolsDir, "tsc"), "--strict", "--target", "es2022", "--module", "nodenext",
		"--lib", "es2022,dom", "client.ts")
	return exec.Command("node", filepath.Join(dir, "client.js"))
}
