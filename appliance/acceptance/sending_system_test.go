//go:build system

package acceptance

import (
	"bufio"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
	"forebay/httpapi/admin"
	"forebay/sink/sinktest/freeport"
	"forebay/wal/message"
)

// TestSendingExamples runs the programs of the manual's page for those who send, as they stand there. Each is refused twice,
// hears nothing once, and gets a callback that is forged.
func TestSendingExamples(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../packaging/doc/sending.md")
	must(t, "read the page", err)
	n := appliancetest.Start(t, appliancetest.WithWebhooks)
	node, err := url.Parse(n.URL)
	must(t, "read the address", err)
	for language, command := range map[string][]string{
		"bash":       {"bash"},
		"python":     {"python3"},
		"typescript": {"node"},
		"go":         {"go", "build", "-o", "example"},
		"csharp":     {"mcs", "-langversion:latest", "-r:System.Net.Http", "-r:System.Web.Extensions", "-out:example", "json.cs"},
	} {
		t.Run(language, func(t *testing.T) {
			t.Parallel()
			blocks := regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(string(page), -1)
			if len(blocks) == 0 {
				t.Fatal("the page has no example")
			}
			testenv.RequireProgram(t, command[0])
			switch language {
			case "bash":
				testenv.RequireProgram(t, "curl")
			case "csharp":
				testenv.RequireProgram(t, "mono")
			}
			program := blocks[len(blocks)-1][1]
			if language == "typescript" { // this node knows JavaScript alone
				program = regexp.MustCompile(`, type \w+|: (object\b|string\b|boolean\b|Buffer\b|IncomingHttpHeaders\b|Promise<string>)`).ReplaceAllString(program, "")
			}
			file := filepath.Join(t.TempDir(), "example."+map[string]string{"typescript": "mjs", "go": "go"}[language])
			must(t, "write the example", os.WriteFile(file, []byte(program), 0o600))
			must(t, "write what Mono lacks", os.WriteFile(filepath.Join(filepath.Dir(file), "json.cs"), []byte(monoJSON), 0o600))

			key := appliancetest.EnsureAccount(t, n.Admin, language, "development")
			secret, err := admin.Call[message.WebhookSecret](t.Context(), n.Admin.Client, "GET /accounts/"+language+"/secret", nil)
			must(t, "get the secret", err)
			keys := make(chan string, 10) // of the requests
			var tries sync.Mutex
			lost := language != "bash" // the first acceptance; curl does not repeat that
			refusals := []int{http.StatusTooManyRequests, http.StatusServiceUnavailable}
			proxy := httputil.NewSingleHostReverseProxy(node)
			front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				tries.Lock()
				defer tries.Unlock()
				keys <- r.Header.Get("Idempotency-Key")
				if len(refusals) == 0 {
					if lost {
						lost = false
						proxy.ServeHTTP(httptest.NewRecorder(), r)
						panic(http.ErrAbortHandler)
					}
					proxy.ServeHTTP(w, r)
					return
				}
				w.Header().Set("Retry-After", "1")
				w.WriteHeader(refusals[0])
				refusals = refusals[1:]
			}))
			t.Cleanup(front.Close)
			runExample(t, command, file, language == "bash", "FOREBAY_URL="+front.URL, "FOREBAY_KEY="+key, "FOREBAY_SECRET="+secret.Secret)
			if first := <-keys; first == "" || first != <-keys || first != <-keys {
				t.Error("it does not repeat itself with the same key")
			}
		})
	}
}

// monoJSON is what the example in C# uses of System.Text.Json, which only .NET has.
const monoJSON = `namespace System.Text.Json
{
    using System.Collections.Generic;
    using System.Web.Script.Serialization;

    static class JsonSerializer { public static string Serialize(object o) => new JavaScriptSerializer().Serialize(o); }

    class JsonDocument
    {
        public JsonElement RootElement;
        public static JsonDocument Parse(string text) => new JsonDocument { RootElement = new JsonElement { Value = new JavaScriptSerializer().DeserializeObject(text) } };
    }

    class JsonElement
    {
        public object Value;
        public JsonElement GetProperty(string name) => new JsonElement { Value = ((IDictionary<string, object>)Value)[name] };
        public override string ToString() => (string)Value;
    }
}
`

// runExample runs a program until it has told that its message was accepted and, if it can hear of that, stored.
func runExample(t *testing.T, command []string, file string, deaf bool, environment ...string) {
	t.Helper()
	port := strconv.Itoa(freeport.Port(t))
	hook := "http://127.0.0.1:" + port
	run := exec.Command(command[0], append(command[1:], file)...)
	run.Dir = filepath.Dir(file)
	if runs, compiled := map[string][]string{"go": {"./example"}, "mcs": {"mono", "example"}}[command[0]]; compiled {
		out, err := run.CombinedOutput()
		must(t, "build: "+string(out), err)
		run = exec.Command(runs[0], runs[1:]...)
		run.Dir = filepath.Dir(file)
	}
	run.Env, run.Stderr = append(os.Environ(), append(environment, "PORT="+port, "CALLBACK_URL="+hook)...), t.Output()
	out, err := run.StdoutPipe()
	must(t, "start", err)
	must(t, "start", run.Start())
	defer run.Wait()
	defer run.Process.Kill()
	kill := time.AfterFunc(time.Minute, func() { run.Process.Kill() })
	defer kill.Stop()
	said := bufio.NewScanner(out)
	accepted, told := false, deaf
	for !accepted || !told {
		if !said.Scan() {
			t.Fatalf("it ends, or a minute has passed; accepted: %v, told of it: %v", accepted, told)
		}
		accepted = accepted || strings.Contains(said.Text(), "accepted")
		told = told || strings.Contains(said.Text(), "message.stored")
	}
	if deaf {
		return
	}
	forged, err := http.NewRequest(http.MethodPost, hook, strings.NewReader(`{"type":"message.sent","data":{"id":"x"}}`))
	must(t, "forge", err)
	for name, value := range map[string]string{"webhook-id": "x", "webhook-timestamp": strconv.FormatInt(time.Now().Unix(), 10), "webhook-signature": "v1,Zm9yZ2Vk v1,ü"} {
		forged.Header.Set(name, value)
	}
	answer, err := http.DefaultClient.Do(forged)
	must(t, "send what is forged", err)
	answer.Body.Close()
	if answer.StatusCode != http.StatusUnauthorized {
		t.Errorf("what is forged is answered with %d", answer.StatusCode)
	}
}
