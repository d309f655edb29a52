// Package proxytest runs HAProxy and nginx, usually with a configuration from the manual, and a
// reverse proxy inside the test.
package proxytest

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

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

// Proxy is a running HAProxy or nginx.
type Proxy struct {
	URL string // the base URL of its listener
	PID int    // the master process, whose children serve the requests
}

// Address returns the host and port of the proxy's listener.
func (p Proxy) Address() string {
	_, address, _ := strings.Cut(p.URL, "://")
	return address
}

// StartHAProxy runs HAProxy until the test ends. config must make it listen on address.
// StartHAProxy waits until a ready node can be reached through the proxy, and returns its URL.
func StartHAProxy(tb testing.TB, address, config string) string {
	tb.Helper()
	return startHAProxy(tb, "http://"+address, config).URL
}

func startHAProxy(tb testing.TB, url, config string) Proxy {
	tb.Helper()
	if os.Getuid() != 0 {
		config = strings.NewReplacer("user haproxy", "", "group haproxy", "").Replace(config)
	}
	// Debian's unit also starts a master process (-W). Without one, HAProxy would outlive a killed
	// test, because a change of user clears the signal for the parent's death.
	return start(tb, url, config, "haproxy", "-W", "-db", "-f")
}

// StartNginx is like StartHAProxy. config is either a whole nginx.conf, or the content of a file in
// /etc/nginx/conf.d.
func StartNginx(tb testing.TB, address, config string) string {
	tb.Helper()
	return startNginx(tb, "http://"+address, config).URL
}

func startNginx(tb testing.TB, url, config string) Proxy {
	tb.Helper()
	if !strings.Contains(config, "\nhttp {\n") {
		config = "events {}\nhttp {\naccess_log off;\n" + config + "}\n"
	}

	dir, paths := tb.TempDir(), ""
	for _, name := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		paths += fmt.Sprintf("%s_temp_path %s/%[1]s;\n", name, dir)
	}

	// Only a privileged process can raise its hard limit, and even root may lack that privilege.
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		tb.Fatal(err)
	}

	config = strings.NewReplacer(
		"user www-data;", "", "error_log stderr;", "", "include /etc/nginx/conf.d/*.conf;", "",
		"worker_rlimit_nofile 65536", fmt.Sprint("worker_rlimit_nofile ", min(files.Max, 65536)),
		"\nhttp {\n", "\nhttp {\n"+paths).Replace(config)
	if os.Getuid() == 0 {
		config = "user root;\n" + config // the workers need dir
	}
	return start(tb, url, "daemon off; pid "+dir+"/pid; error_log stderr warn;\n"+config, "nginx", "-c")
}

func start(tb testing.TB, url, config, program string, args ...string) Proxy {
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

	for deadline := time.Now().Add(time.Minute); !isReady(url); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			tb.Fatalf("%s reaches no ready node", program)
		}
	}
	return Proxy{url, cmd.Process.Pid}
}

func isReady(url string) bool {
	client := http.Client{Transport: &http.Transport{
		DisableKeepAlives: true,
		TLSClientConfig:   &tls.Config{InsecureSkipVerify: true},
	}}
	resp, err := client.Get(url + "/readyz")
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}
