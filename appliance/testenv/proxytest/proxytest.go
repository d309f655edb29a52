// Package proxytest runs HAProxy and nginx, usually with a configuration from the manual, and a
// reverse proxy inside the test.
package proxytest

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.yaml.in/yaml/v4"

	"forebay/appliance/testenv"
)

// ConfigFromManual returns the first code block in the given language on a page of the manual.
// If page has the form FILE#HEADING, the search starts at that heading.
// replacements lists the substitutions to make in the block, as pairs of old and new strings.
func ConfigFromManual(tb testing.TB, page, language string, replacements ...string) string {
	tb.Helper()
	page, heading, _ := strings.Cut(page, "#")
	content := readPackagingFile(tb, "doc/"+page)
	_, section, _ := strings.Cut(string(content), "# "+heading)
	_, text, found := strings.Cut(section, "```"+language+"\n")
	text, _, hasClosingFence := strings.Cut(text, "```")
	if !found || !hasClosingFence {
		tb.Fatalf("the manual shows no configuration of %s", language)
	}
	return strings.NewReplacer(replacements...).Replace(text)
}

// ConfigFromCompose returns the configuration of HAProxy in compose.yaml.
func ConfigFromCompose(tb testing.TB) string {
	tb.Helper()
	var compose struct {
		Services struct {
			Proxy struct{ Environment map[string]string }
		}
	}
	if err := yaml.Unmarshal(readPackagingFile(tb, "compose.yaml"), &compose); err != nil {
		tb.Fatal(err)
	}
	return compose.Services.Proxy.Environment["CONFIG"]
}

func readPackagingFile(tb testing.TB, name string) []byte {
	tb.Helper()
	// The test's directory is up to three levels below the root of the repository.
	for _, root := range []string{"..", "../..", "../../.."} {
		if content, err := os.ReadFile(root + "/packaging/" + name); err == nil {
			return content
		}
	}
	tb.Fatalf("cannot read packaging/%s", name)
	return nil
}

// ReplaceHost returns the replacements that put a node in the place of a host in an example.
func ReplaceHost(host, apiURL, opsURL string) []string {
	api, opsPort := strings.TrimPrefix(apiURL, "http://"), opsURL[strings.LastIndex(opsURL, ":")+1:]
	return []string{
		host + ":8080 check port 8490", api + " check port " + opsPort,
		host + ":8080 check port 9090", api + " check port " + opsPort, // in compose.yaml
		host + ":8080", api,
	}
}

// StartHAProxy runs HAProxy until the test ends. config must make it listen on address.
// StartHAProxy waits until a ready node can be reached through the proxy, and returns its URL.
func StartHAProxy(tb testing.TB, address, config string) string {
	tb.Helper()
	return start(tb, address, config, "haproxy", "-db", "-f")
}

// StartNginx is like StartHAProxy. snippet is the content of a file in /etc/nginx/conf.d.
func StartNginx(tb testing.TB, address, snippet string) string {
	tb.Helper()
	dir := tb.TempDir()
	config := "daemon off; master_process off; pid " + dir + "/pid; error_log stderr warn;\n" +
		"events { worker_connections 4096; }\nhttp {\naccess_log off;\n"
	for _, name := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		config += fmt.Sprintf("%s_temp_path %s/%[1]s;\n", name, dir)
	}
	return start(tb, address, config+snippet+"}\n", "nginx", "-c")
}

func start(tb testing.TB, address, config, program string, args ...string) string {
	tb.Helper()
	file := filepath.Join(tb.TempDir(), "proxy.conf")
	if err := os.WriteFile(file, []byte(config), 0o644); err != nil {
		tb.Fatal(err)
	}
	cmd := exec.Command(testenv.RequireProgram(tb, program), append(args, file)...)
	cmd.Stdout, cmd.Stderr = tb.Output(), tb.Output()
	exited, err := testenv.StartServer(cmd, syscall.SIGKILL)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = cmd.Process.Kill(); <-exited })
	url := "http://" + address
	for deadline := time.Now().Add(time.Minute); !isReady(url); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			tb.Fatalf("%s reaches no ready node", program)
		}
	}
	return url
}

func isReady(url string) bool {
	resp, err := http.Get(url + "/readyz")
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}
