//go:build system

package api

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
)

// betterAuthDriver posts each line, a path and a JSON body, to better-auth's HTTP handler, and
// prints the response.
const betterAuthDriver = `
import { webcrypto } from "node:crypto";
import { createInterface } from "node:readline";
import { auth } from "./auth.js";

globalThis.crypto ??= webcrypto; // for Debian 12's Node.js 18
for await (const line of createInterface({ input: process.stdin })) {
  const [path, body] = line.split(" ");
  const response = await auth.handler(new Request(process.env.BETTER_AUTH_URL + "/api/auth/phone-number/" + path,
    { method: "POST", headers: { "Content-Type": "application/json" }, body }));
  console.log(response.status, await response.text());
}`

// TestRecipeForBetterAuthLogsIn compiles the recipe in sending.md, and runs it with the real package.
func TestRecipeForBetterAuthLogsIn(t *testing.T) {
	t.Parallel()
	modules, err := filepath.Abs("../../../../bin/clients/node_modules")
	must(t, "find the npm packages", err)
	tsc := testenv.RequireProgram(t, modules+"/.bin/tsc")
	recipe := regexp.MustCompile(`(?s)` + "```typescript\n" + `(import \{ betterAuth.*?)` + "```").
		FindStringSubmatch(acceptance.ReadManualPages(t, "sending.md"))[1]
	p := installClient(t, "typescript")
	must(t, "link better-auth", os.Symlink(modules+"/better-auth", p.dir+"/node_modules/better-auth"))
	p.writeFile(t, "auth.ts", recipe)
	p.writeFile(t, "login.js", betterAuthDriver)
	p.run(t, tsc, "--strict", "--skipLibCheck", "--module", "nodenext", "auth.ts")

	n := appliancetest.Start(t, acceptance.WithCapture)
	nodeURL, err := url.Parse(n.URL)
	must(t, "parse the node's URL", err)
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/v1/messages" { // a cancellation that runs late could stop the new code
			t.Errorf("the recipe requested %s, want only submissions", r.URL)
		}
		httputil.NewSingleHostReverseProxy(nodeURL).ServeHTTP(w, r)
	}))
	defer proxy.Close()

	p.env = append(p.env, "FOREBAY_URL="+proxy.URL, "FOREBAY_KEY="+n.APIKey,
		"BETTER_AUTH_URL=http://localhost:3000", "BETTER_AUTH_SECRET="+acceptance.RandomLowercase(64))
	app := p.command(t, "node", "login.js")
	stdin, err := app.StdinPipe()
	must(t, "open the application's input", err)
	stdout, err := app.StdoutPipe()
	must(t, "open the application's output", err)
	must(t, "start the application", app.Start())
	t.Cleanup(func() { _ = app.Wait() }) // the test's context has killed it
	responses := bufio.NewReader(stdout)
	post := func(path, number, code, want string) {
		t.Helper()
		fmt.Fprintf(stdin, `%s {"phoneNumber":%q,"code":%q}`+"\n", path, number, code)
		if got, _ := responses.ReadString('\n'); !regexp.MustCompile(want).MatchString(got) {
			t.Fatalf("%s for %s: got %q, want %s", path, number, got, want)
		}
	}
	requestCode := func(number string) (code string) {
		t.Helper()
		post("send-otp", number, "", "^200")
		appliancetest.WaitUntilDrained(t, n.Admin)
		var page struct {
			Data []struct {
				ID, Priority string
				AcceptedAt   time.Time `json:"accepted_at"`
				ExpiresAt    time.Time `json:"expires_at"`
			}
		}
		must(t, "list the messages",
			json.Unmarshal([]byte(n.MustGet("/v1/messages?channel=sms&to="+url.QueryEscape(number))), &page))
		m := page.Data[0]
		if m.Priority != "critical" || m.ExpiresAt.Sub(m.AcceptedAt) != 5*time.Minute {
			t.Errorf("got %+v, want a critical message that expires with the code", m)
		}
		n.WaitForStatus(m.ID, "sent")
		content, err := admin.Call[struct {
			Body string `json:"body"`
		}](t.Context(), n.Admin.Client, http.MethodGet+" /messages/"+m.ID+"/content", nil)
		must(t, "read the message", err)
		return regexp.MustCompile(`\d{6}`).FindString(content.Body)
	}

	const ann = "+12025550123"
	requestCode(ann)
	code := requestCode(ann)

	post("verify", ann, code[:5]+string(code[5]^1), "^400 .*INVALID_OTP")
	post("verify", ann, code, `^200 .*"token":".*"phoneNumberVerified":true`)
}
