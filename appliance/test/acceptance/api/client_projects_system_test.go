//go:build system

package api

import (
	"encoding/pem"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
)

// ecosystemScenarios use a client with its language's usual tools. The programs that they run are
// in testdata/clients.
var ecosystemScenarios = map[string]map[string]func(*clientScenario){
	"typescript": {
		"jest":     (*clientScenario).checkClientWorksInJest,
		"commonjs": (*clientScenario).checkTypesCompileInCommonJS,
		"edge":     (*clientScenario).checkClientWorksInEdgeRuntime,
		"workerd":  (*clientScenario).checkClientOutlivesWorkerRequests,
	},
	"python": {
		"unittest": (*clientScenario).checkPythonApplicationOverTLS,
		"pyright":  (*clientScenario).checkPythonRepliesAreTyped,
		"threads":  (*clientScenario).checkPythonThreadsShareWaits,
		"gunicorn": (*clientScenario).checkPythonWorksInPreloadedGeventWorker,
	},
}

// nodeModule returns a path among the npm packages that `make test-system` installs.
func (s *clientScenario) nodeModule(name string) string {
	path, err := filepath.Abs("../../../../bin/clients/node_modules/" + name)
	must(s.t, "find "+name, err)
	return path
}

func (s *clientScenario) nodeTool(name string) string {
	return testenv.RequireProgram(s.t, s.nodeModule(".bin/"+name))
}

// runInProject runs a command with the scenario's URL and key in its environment.
func (s *clientScenario) runInProject(command ...string) {
	s.t.Helper()
	env := []string{"FOREBAY_URL=" + s.settings.URL, "FOREBAY_KEY=" + s.settings.Key}
	s.project.run(s.t, "env", append(env, command...)...)
}

func (s *clientScenario) checkClientWorksInJest() {
	s.runInProject("env", "--chdir=commonjs", s.nodeTool("jest"))
}

// node10 is the resolution that "module": "commonjs" implies. It ignores a package's exports.
func (s *clientScenario) checkTypesCompileInCommonJS() {
	for module, resolution := range map[string]string{"commonjs": "node10", "node16": "node16"} {
		s.runInProject(s.nodeTool("tsc"), "--strict", "--noEmit", "--target", "es2022",
			"--module", module, "--moduleResolution", resolution, "--lib", "es2022",
			"--typeRoots", s.nodeModule("@types"), "--types", "node", "commonjs/types.ts")
	}
}

func (s *clientScenario) checkClientWorksInEdgeRuntime() {
	s.nodeTool("esbuild")
	s.runInProject("NODE_PATH="+s.nodeModule(""), "node", "edge.cjs")
}

func (s *clientScenario) checkClientOutlivesWorkerRequests() {
	s.runInProject(s.nodeTool("esbuild"), "workerd/tests.mjs", "--bundle", "--format=esm", "--log-level=warning",
		"--outfile=workerd/bundle.mjs")
	s.runInProject(s.nodeTool("workerd"), "test", "workerd/config.capnp")
}

// useTLS gives the scenario an HTTPS URL, and writes its certificate to ca.pem in the project.
func (s *clientScenario) useTLS() {
	proxy := httptest.NewTLSServer(s)
	s.t.Cleanup(proxy.Close)
	s.settings.URL = proxy.URL
	certificate := pem.Block{Type: "CERTIFICATE", Bytes: proxy.Certificate().Raw}
	s.project.writeFile(s.t, "ca.pem", string(pem.EncodeToMemory(&certificate)))
}

func (s *clientScenario) checkPythonApplicationOverTLS() {
	s.useTLS()
	s.runInProject("SSL_CERT_FILE=ca.pem", "/usr/bin/python3", "-m", "unittest", "application_test")
}

func (s *clientScenario) checkPythonWorksInPreloadedGeventWorker() {
	t := s.t
	gunicorn := testenv.RequireProgram(t, "/usr/bin/gunicorn")
	_, err := os.Stat("/usr/lib/python3/dist-packages/gevent")
	testenv.Require(t, err == nil, "python3-gevent is not installed")
	s.useTLS()

	address := freeport.Address(t)
	server := s.project.command(t, gunicorn, "--preload", "--worker-class", "gevent", "--bind", address,
		"--log-level", "warning", "preloaded:application")
	server.Env = append(server.Env,
		"SSL_CERT_FILE=ca.pem", "FOREBAY_URL="+s.settings.URL, "FOREBAY_KEY="+s.settings.Key)
	server.Cancel = func() error { return server.Process.Signal(os.Interrupt) } // also stops the worker
	must(t, "start gunicorn", server.Start())
	t.Cleanup(func() { server.Wait() })

	var response *http.Response
	browser := &http.Client{Timeout: time.Minute}
	appliancetest.Eventually(t, time.Minute, "gunicorn responds", func() bool {
		response, err = browser.Get("http://" + address)
		return err == nil
	})
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	must(t, "read the response", err)
	s.expect("response", string(body), "accepted accepted accepted")
}

func (s *clientScenario) checkPythonThreadsShareWaits() {
	s.runInProject("/usr/bin/python3", "-m", "unittest", "surge_test")
}

func (s *clientScenario) checkPythonRepliesAreTyped() {
	s.project.writeFile(s.t, "callbacks.py", s.project.examples[1])
	s.runInProject("PATH="+os.Getenv("PATH"), s.nodeTool("pyright"), "--pythonversion", "3.10",
		"replies.py", "callbacks.py")
}

// readRelease returns the version in the source code of the server.
func (s *clientScenario) readRelease() string {
	source, err := os.ReadFile("../../../cmd/forebay/version.go")
	must(s.t, "read the version", err)
	return string(regexp.MustCompile(`var version = "(.+)"`).FindSubmatch(source)[1])
}
