//go:build system

package api

import (
	"bytes"
	"errors"
	"iter"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/testenv"
	"forebay/httpapi/client"
)

// clientCall describes one call in a form that all three clients can make. Method, Args and Options
// are the Python client's method name, positional arguments and keyword arguments. The drivers
// add the method send_at_once, which sends each argument in a concurrent call.
type clientCall struct {
	URL         string        `json:"url"`
	Key         string        `json:"key"`
	Secret      string        `json:"secret"`
	MaxAttempts int           `json:"max_attempts,omitzero"`
	Account     string        `json:"account"`
	Plan        string        `json:"plan"`
	Method      string        `json:"method"`
	Args        []any         `json:"args"`
	Options     clientOptions `json:"options"`
}

type clientOptions map[string]any

type clientResult struct {
	Value any           `json:"value"`
	Error clientFailure `json:"error"`
}

type clientFailure struct {
	Kind       string `json:"kind"` // request, signature or usage; empty if the call succeeded
	Message    string `json:"message"`
	Status     int    `json:"status"`
	Code       string `json:"code"`
	RetryAfter int    `json:"retry_after"`
	Temporary  bool   `json:"temporary"`
}

// clientProject is an application's directory, in which a client is installed.
type clientProject struct {
	language, dir string
	env           []string
	// examples holds the manual's two programs: the first sends, and the second receives callbacks.
	examples []string
}

// installClient creates a project and runs the installation commands from clients.md in it.
func installClient(t *testing.T, language string) *clientProject {
	page, err := os.ReadFile("../../../../packaging/doc/clients.md")
	must(t, "read the page", err)
	section := regexp.MustCompile("(?is)\n## " + language + "\n.*?\n## ").FindString(string(page))
	blocks := regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(section, -1)
	if len(blocks) != 3 || bytes.Count(page, []byte("```\n")) != 9 {
		t.Fatal("clients.md must have three code blocks for each language, and no others")
	}
	p := &clientProject{language: language, dir: t.TempDir()}
	p.examples = []string{blocks[1][1], blocks[2][1]}
	checkout, err := filepath.Abs("../../../..")
	must(t, "find the checkout", err)
	switch language {
	case "go":
		p.writeFile(t, "go.mod", "module example.org/shop\n\ngo 1.24\n")
	case "typescript":
		testenv.RequireProgram(t, "npm")
		p.env = []string{"npm_config_prefer_offline=true", "npm_config_audit=false"}
		p.writeFile(t, "package.json", `{"type": "module"}`)
	case "python":
		// Debian's pip comes with setuptools, so it needs no package index. The value 0 turns build
		// isolation off. pip builds in the source directory, so it gets a copy.
		testenv.RequireProgram(t, "/usr/bin/pip3")
		p.env = []string{"PATH=/usr/bin", "PIP_TARGET=" + p.dir, "PIP_NO_INDEX=1",
			"PIP_NO_BUILD_ISOLATION=0"}
		const source = "/packaging/clients/python"
		checkout = t.TempDir()
		must(t, "copy the client", os.CopyFS(checkout+source, os.DirFS("../../../.."+source)))
	}
	p.env = append(p.env, "CHECKOUT="+checkout)
	p.run(t, "sh", "-ec", blocks[0][1])
	if language == "go" {
		p.checkGoRequirements(t)
	}
	must(t, "copy the drivers", os.CopyFS(p.dir, os.DirFS("testdata/clients")))
	return p
}

// checkGoRequirements checks that installing the Go client has left the application's Go version
// alone, and has added no module but the client and its one dependency.
func (p *clientProject) checkGoRequirements(t *testing.T) {
	const format = "{{if .Main}}go {{.GoVersion}}{{else}}{{.Path}}{{end}}"
	const want = "go 1.24\nforebay/httpapi/client\n" +
		"github.com/standard-webhooks/standard-webhooks/libraries\n"
	got, err := p.command(t, "go", "list", "-m", "-f", format, "all").Output()
	must(t, "list the modules", err)
	if string(got) != want {
		t.Errorf("the application requires:\n%swant:\n%s", got, want)
	}
}

func (p *clientProject) writeFile(t *testing.T, name, text string) {
	must(t, "write "+name, os.WriteFile(filepath.Join(p.dir, name), []byte(text), 0o600))
}

func (p *clientProject) command(t *testing.T, name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Dir, cmd.Env, cmd.Stderr = p.dir, append(os.Environ(), p.env...), t.Output()
	return cmd
}

func (p *clientProject) run(t *testing.T, name string, args ...string) {
	t.Helper()
	out, err := p.command(t, name, args...).Output()
	must(t, name+": "+string(out), err)
}

// goExampleFrame completes a Go example, which is the body of a function.
const goExampleFrame = `package main
import ("context"; "fmt"; "io"; "net/http"; "forebay/httpapi/client")
var _, _ = io.EOF, http.StatusOK
func main() { if err := run(context.Background()); err != nil { panic(err) } }
func run(ctx context.Context) error { BODY; return nil }`

// buildExample compiles a program from the manual, and returns the command that runs it.
func (p *clientProject) buildExample(t *testing.T, name, source string) *exec.Cmd {
	switch p.language {
	case "go":
		p.writeFile(t, name+".go", strings.Replace(goExampleFrame, "BODY", source, 1))
		p.run(t, "go", "build", name+".go")
		return p.command(t, "./"+name)
	case "typescript":
		tools, err := filepath.Abs("../../../../bin/clients/node_modules")
		must(t, "find the compiler", err)
		p.writeFile(t, name+".ts", source)
		p.run(t, testenv.RequireProgram(t, tools+"/.bin/tsc"), "--strict", "--module", "nodenext",
			"--lib", "es2022", "--typeRoots", tools+"/@types", "--types", "node", name+".ts")
		return p.command(t, "node", name+".js")
	}
	p.writeFile(t, name+".py", source)
	return p.command(t, "/usr/bin/python3", name+".py")
}

// call makes the call with the project's client.
func (p *clientProject) call(t *testing.T, call clientCall) (result clientResult) {
	if p.language == "go" {
		value, err := callGoClient(t, call)
		return clientResult{value, describeGoClientError(err)}
	}
	cmd := p.command(t, "node", "driver.mjs")
	if p.language == "python" {
		cmd = p.command(t, "/usr/bin/python3", "driver.py")
	}
	input, err := json.Marshal(call, json.Deterministic(true))
	must(t, "encode the call", err)
	cmd.Stdin = bytes.NewReader(input)
	out, err := cmd.Output()
	must(t, "run the driver", err)
	must(t, "decode the result", json.Unmarshal(out, &result))
	return result
}

// convertJSON encodes v and decodes the result as a T.
func convertJSON[T any](t *testing.T, v any) (result T) {
	t.Helper()
	text, err := json.Marshal(v)
	must(t, "encode", err)
	must(t, "decode", json.Unmarshal(text, &result, json.MatchCaseInsensitiveNames(true)))
	return result
}

func callGoClient(t *testing.T, call clientCall) (any, error) {
	c, err := client.New(client.Config{
		URL: call.URL, Key: call.Key, Secret: call.Secret, MaxAttempts: call.MaxAttempts,
	})
	if err != nil {
		return nil, err
	}
	c = c.Account(call.Account).WithPlan(call.Plan)
	ctx, options := t.Context(), call.Options
	var first string // the first argument, if it is a string
	if len(call.Args) > 0 {
		first, _ = call.Args[0].(string)
	}
	switch call.Method {
	case "send":
		m := convertJSON[client.Submission](t, call.Args[0])
		if key, ok := options["idempotency_key"].(string); ok {
			m.IdempotencyKey = key
		}
		return c.Send(ctx, m)
	case "send_at_once":
		var calls sync.WaitGroup
		errs := make([]error, len(call.Args))
		for i, m := range convertJSON[[]client.Submission](t, call.Args) {
			calls.Go(func() { _, errs[i] = c.Send(ctx, m) })
		}
		calls.Wait()
		return nil, errors.Join(errs...)
	case "send_batch":
		return c.SendBatch(ctx, convertJSON[[]client.Submission](t, call.Args[0]))
	case "publish":
		event := convertJSON[client.Event](t, options)
		event.Type, event.Data = first, call.Args[1]
		return c.Publish(ctx, event)
	case "messages.get":
		return c.Message(ctx, first)
	case "messages.list":
		filter := convertJSON[client.ListMessagesParams](t, options)
		return collectClientList(c.Messages(ctx, filter))
	case "messages.cancel":
		return c.CancelMessage(ctx, first)
	case "messages.cancel_by_reference":
		return c.CancelByReference(ctx, first)
	case "messages.count_by_reference":
		return c.CountByReference(ctx, first)
	case "suppressions.add":
		return nil, c.AddSuppression(ctx, first, convertJSON[client.NewSuppression](t, options))
	case "suppressions.remove":
		scope, _ := options["scope"].(string)
		return nil, c.RemoveSuppression(ctx, first, client.SuppressionScope(scope))
	case "suppressions.list":
		return collectClientList(c.Suppressions(ctx))
	case "providers.list":
		return c.Providers(ctx)
	case "providers.get":
		return c.Provider(ctx, first)
	case "providers.set":
		settings := convertJSON[client.ProviderSettings](t, call.Args[1])
		return c.SetProviderSettings(ctx, first, settings)
	case "providers.delete":
		return nil, c.DeleteProviderSettings(ctx, first)
	case "endpoints.create":
		return c.CreateEndpoint(ctx, convertJSON[client.NewEndpoint](t, options))
	case "endpoints.list":
		return c.Endpoints(ctx)
	case "endpoints.get":
		return c.Endpoint(ctx, first)
	case "endpoints.update":
		return c.UpdateEndpoint(ctx, first, convertJSON[client.EndpointChanges](t, options))
	case "endpoints.delete":
		return nil, c.DeleteEndpoint(ctx, first)
	case "endpoints.enable":
		return c.EnableEndpoint(ctx, first)
	case "endpoints.disable":
		return c.DisableEndpoint(ctx, first)
	case "endpoints.secret":
		return c.EndpointSecret(ctx, first)
	case "endpoints.rotate_secret":
		return c.RotateEndpointSecret(ctx, first)
	case "endpoints.test":
		return c.TestEndpoint(ctx, first, convertJSON[client.EndpointTestEvent](t, options))
	case "portal_link":
		return c.PortalLink(ctx, convertJSON[client.NewPortalLink](t, options))
	case "request":
		return nil, c.Do(ctx, first, call.Args[1].(string), call.Args[2], nil)
	case "verify_callback":
		header := http.Header{}
		for name, value := range call.Args[1].(map[string]string) {
			header.Set(name, value)
		}
		return c.VerifyCallback([]byte(first), header)
	}
	panic("unknown method " + call.Method)
}

func collectClientList[T any](list iter.Seq2[T, error]) (items []T, _ error) {
	for item, err := range list {
		if err != nil {
			return nil, err
		}
		items = append(items, item)
	}
	return items, nil
}

func describeGoClientError(err error) clientFailure {
	if err == nil {
		return clientFailure{}
	}
	f := clientFailure{Kind: "usage", Message: err.Error(), Temporary: client.IsTemporary(err)}
	rejection, responded := errors.AsType[*client.Error](err)
	switch {
	case responded:
		f.Kind, f.Status, f.Code = "request", rejection.Status, string(rejection.Code)
		f.RetryAfter = int(rejection.RetryAfter / time.Second)
	case errors.Is(err, client.ErrNoResponse),
		errors.Is(err, client.ErrIncompleteCancel):
		f.Kind = "request"
	case errors.Is(err, client.ErrInvalidSignature):
		f.Kind = "signature"
	}
	return f
}
