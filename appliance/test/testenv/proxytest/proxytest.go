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

	"forebay/appliance/test/testenv"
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
	// The test's directory is up to four levels below the root of the repository.
	for _, root := range []string{"..", "../..", "../../..", "../../../.."} {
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

// StartNginx is like StartHAProxy. config is either a whole nginx.conf, or the content of a file in
// /etc/nginx/conf.d.
func StartNginx(tb testing.TB, address, config string) string {
	tb.Helper()
	if !strings.Contains(config, "\nhttp {\n") {
		config = "events {}\nhttp {\n" + config + "}\n"
	}
	dir, paths := tb.TempDir(), "access_log off;\n"
	for _, name := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		paths += fmt.Sprintf("%s_temp_path %s/%[1]s;\n", name, dir)
	}
	// Only a privileged process can raise its hard limit, and even root may lack that privilege.
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		tb.Fatal(err)
	}
	config = strings.NewReplacer(
		"user www-data;", "", "error_log /var/log/nginx/error.log;", "", "include /etc/nginx/conf.d/*.conf;", "",
		"worker_rlimit_nofile 65536", fmt.Sprint("worker_rlimit_nofile ", min(files.Max, 65536)),
		"\nhttp {\n", "\nhttp {\n"+paths).Replace(config)
	if os.Getuid() == 0 {
		config = "user root;\n" + config // the workers need dir
	}
	return start(tb, address, "daemon off; pid "+dir+"/pid; error_log stderr warn;\n"+config, "nginx", "-c")
}

func start(tb testing.TB, address, config, program string, args ...string) string {
	tb.Helper()
	file := filepath.Join(tb.TempDir(), "proxy.conf")
	if err := os.WriteFile(file, []byte(config), 0o644); err != nil {
		tb.Fatal(err)
	}
	cmd := exec.Command(testenv.RequireProgram(tb, program), append(args, file)...)
	cmd.Stdout, cmd.Stderr = tb.Output(), tb.Output()
	// SIGKILL would leave nginx's workers running.
	exited, err := testenv.StartServer(cmd, syscall.SIGTERM)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = cmd.Process.Signal(syscall.SIGTERM); <-exited })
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
