//go:build system

package test

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"gopkg.in/yaml.v3"
)

// readContainerEnvs returns the environment variables (KEY=value) of each Forebay container in
// compose.yaml and kubernetes.yaml.
func readContainerEnvs(t *testing.T) (envs [][]string) {
	t.Helper()
	type environment map[string]string
	var compose struct {
		Services map[string]struct {
			Image       string
			Environment environment
		}
	}
	text, err := os.ReadFile("../compose.yaml")
	must(t, "read compose.yaml", errors.Join(err, yaml.Unmarshal(text, &compose)))
	for name, s := range compose.Services {
		if strings.HasPrefix(name, "forebay") {
			var env []string
			for key, value := range s.Environment {
				env = append(env, key+"="+value)
			}
			envs = append(envs, env)
		}
	}
	text, err = os.ReadFile("../kubernetes.yaml")
	must(t, "read kubernetes.yaml", err)
	for _, document := range strings.Split(string(text), "\n---\n") {
		var statefulSet struct {
			Spec struct {
				Template struct {
					Spec struct {
						Containers []struct {
							Env []struct{ Name, Value string }
						}
					}
				}
			}
		}
		must(t, "read kubernetes.yaml", yaml.Unmarshal([]byte(document), &statefulSet))
		for _, c := range statefulSet.Spec.Template.Spec.Containers {
			env := []string{"FOREBAY_NODE=1"}
			for _, v := range c.Env[1:] {
				env = append(env, v.Name+"="+strings.ReplaceAll(v.Value, "$(FOREBAY_NODE)", "1"))
			}
			envs = append(envs, env)
		}
	}
	if len(envs) != 5 {
		t.Fatalf("found %d Forebay containers in compose.yaml and kubernetes.yaml, want 5", len(envs))
	}
	return envs
}

// TestNodesMountOnlyTheirOwnKey checks that neither compose.yaml nor kubernetes.yaml gives a node
// access to another node's private key or to the CA's key.
func TestNodesMountOnlyTheirOwnKey(t *testing.T) {
	var compose struct {
		Services map[string]struct{ Command, Volumes []string }
	}
	text, err := os.ReadFile("../compose.yaml")
	must(t, "read compose.yaml", errors.Join(err, yaml.Unmarshal(text, &compose)))
	for _, node := range []string{"1", "2", "3"} {
		if got, want := compose.Services["forebay-"+node].Volumes,
			[]string{"node-" + node + ":/data", "certificate-" + node + ":/certs:ro"}; !slices.Equal(got, want) {
			t.Errorf("forebay-%s mounts %v, want %v", node, got, want)
		}
		certService := compose.Services["certificate-"+node]
		if got, want := strings.Join(certService.Command, " "), "cluster certs --ca /tmp --dir /data "+
			node; got != want || !slices.Contains(certService.Volumes, "certificate-"+node+":/data") {
			t.Errorf("certificate-%s mounts %v and runs %q, want its own volume and %q",
				node, certService.Volumes, got, want)
		}
	}
	text, err = os.ReadFile("../kubernetes.yaml")
	must(t, "read kubernetes.yaml", err)
	mounts := 0
	for line := range strings.Lines(string(text)) {
		if strings.Contains(line, "{name: certificates, mountPath") {
			mounts++
			if !strings.Contains(line, "subPath: ca.pem") &&
				!strings.Contains(line, "subPathExpr: node-$(FOREBAY_NODE)") {
				t.Errorf("a node mounts more than its own key: %s", line)
			}
		}
	}
	if mounts != 3 {
		t.Errorf("got %d certificate mounts, want 3", mounts)
	}
}

// TestImageRunsAsConfigured runs Forebay from the container image. The process sees only the
// image's files, and gets the user and environment from the image's configuration. The test uses
// chroot instead of a container, because few kernels allow nested containers. `make release` runs
// this test on each release image, using QEMU for other architectures.
func TestImageRunsAsConfigured(t *testing.T) {
	requireRoot(t) // chroot requires root
	file := os.Getenv("FOREBAYTEST_IMAGE")
	if file == "" {
		requirePrograms(t, "make")
		if out, err := exec.Command("make", "-C", "../..", "--silent", "image").CombinedOutput(); err != nil {
			t.Fatalf("make image: %v\n%s", err, out)
		}
		file = "../../dist/forebay-image.tar"
	}
	if info, err := os.Stat(file); err != nil || info.Size() > 40<<20 {
		t.Fatalf("image size is %d bytes, want at most 40 MiB (stat error: %v)", info.Size(), err)
	}
	image, err := tarball.ImageFromPath(file, nil)
	must(t, "read image", err)
	config, err := image.ConfigFile()
	must(t, "read image configuration", err)
	checkDockerfileSettings(t, config.Config)
	root := filepath.Join(t.TempDir(), "root")
	files := mutate.Extract(image)
	must(t, "extract image", extractTar(tar.NewReader(files), root))
	must(t, "extract image", files.Close())
	must(t, "make parent directories accessible",
		errors.Join(os.Chmod(filepath.Dir(root), 0o755), os.Chmod(filepath.Dir(filepath.Dir(root)), 0o755)))

	if config.Architecture != runtime.GOARCH {
		emulator := map[string]string{
			"arm64": "/usr/bin/qemu-aarch64-static", "amd64": "/usr/bin/qemu-x86_64-static",
		}[config.Architecture]
		requirePrograms(t, emulator)
		program, err := os.ReadFile(emulator)
		must(t, "copy emulator", errors.Join(err, os.WriteFile(root+"/emulator", program, 0o755)))
		config.Config.Entrypoint = append([]string{"/emulator"}, config.Config.Entrypoint...)
	}

	user, group, _ := strings.Cut(config.Config.User, ":")
	uid, err1 := strconv.Atoi(user)
	gid, err2 := strconv.Atoi(group)
	must(t, "parse image user", errors.Join(err1, err2))
	if uid == 0 {
		t.Error("the image runs as root")
	}
	env := append(config.Config.Env, "FOREBAY_HTTP_LISTEN=127.0.0.1:0", "FOREBAY_HTTP_OPS_LISTEN=127.0.0.1:0")
	command := func(args ...string) *exec.Cmd {
		args = append(config.Config.Entrypoint, args...)
		return &exec.Cmd{Path: args[0], Args: args, Dir: config.Config.WorkingDir, Env: env,
			SysProcAttr: &syscall.SysProcAttr{
				Chroot: root, Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)},
			}}
	}
	serve := command(config.Config.Cmd...)
	logPath := filepath.Join(t.TempDir(), "log")
	logFile, err := os.Create(logPath)
	must(t, "create log file", err)
	defer logFile.Close()
	serve.Stdout, serve.Stderr = logFile, logFile
	must(t, "start server", serve.Start())
	defer func() {
		must(t, "stop server", serve.Process.Signal(syscall.SIGTERM))
		if err := serve.Wait(); err != nil || t.Failed() {
			text, _ := os.ReadFile(logPath)
			t.Errorf("server exited with %v:\n%s", err, text)
		}
	}()
	run := func(args ...string) string {
		t.Helper()
		out, err := command(args...).CombinedOutput()
		if err != nil {
			t.Fatalf("forebay %s: %v\n%s", strings.Join(args, " "), err, out)
		}
		return strings.TrimSpace(string(out))
	}
	eventually(t, time.Minute, "the server logs its API address", func() bool {
		text, err := os.ReadFile(logPath)
		must(t, "read server log", err)
		_, after, ready := strings.Cut(string(text), `"api":"`)
		address, _, _ := strings.Cut(after, `"`)
		env = append(env, "FOREBAY_URL=http://"+address)
		return ready
	})
	run("account", "create", "acme", "--plan", "basic")
	run("cluster", "certs", "--dir", "/data/certs", "1", "2", "3")
	must(t, "write secrets", errors.Join(os.Mkdir(root+"/secrets", 0o755), os.Symlink("/data/certs", root+"/certs"),
		os.Symlink("/data/certs", root+"/certificates"),
		// Provide the certificate and key under the file names that kubernetes.yaml mounts.
		os.Symlink("node-1.pem", root+"/data/certs/node.pem"),
		os.Symlink("node-1-key.pem", root+"/data/certs/node-key.pem"),
		os.WriteFile(root+"/secrets/admin-token", []byte(strings.Repeat("t0", 20)), 0o644),
		os.WriteFile(root+"/secrets/database-url", []byte("postgres://u:p@db/x?sslmode=disable"), 0o644)))
	for _, containerEnv := range readContainerEnvs(t) {
		check := command("config", "check")
		check.Env = append(slices.Clone(config.Config.Env), containerEnv...)
		if out, err := check.CombinedOutput(); err != nil {
			t.Errorf("config check with environment %v: %v\n%s", containerEnv, err, out)
		}
	}
	env = append(env, "FOREBAY_KEY="+run("key", "create", "acme"))
	if sent := run("send", "--wait", "30", "--output", "json", "from an image"); !strings.Contains(sent, `"stored"`) {
		t.Errorf("forebay send printed %s, want status stored", sent)
	}
	t.Run("only variables", func(t *testing.T) { followVariablesExample(t, root, config.Config) })
}

// checkDockerfileSettings checks that the Dockerfile ends with the settings of `make image`.
func checkDockerfileSettings(t *testing.T, c v1.Config) {
	t.Helper()
	list := func(words []string) string { return `["` + strings.Join(words, `", "`) + `"]` }
	keys := func(set map[string]struct{}) string {
		return strings.Join(slices.Sorted(maps.Keys(set)), " ")
	}
	want := strings.Join([]string{
		"ENV " + strings.Join(c.Env, " "),
		"USER " + c.User,
		"WORKDIR " + c.WorkingDir,
		"VOLUME " + keys(c.Volumes),
		"EXPOSE " + keys(c.ExposedPorts),
		"STOPSIGNAL " + c.StopSignal,
		fmt.Sprintf("HEALTHCHECK --interval=%s CMD %s",
			c.Healthcheck.Interval, list(c.Healthcheck.Test[1:])),
		"ENTRYPOINT " + list(c.Entrypoint),
		"CMD " + list(c.Cmd),
	}, "\n")
	text, err := os.ReadFile("../Dockerfile")
	must(t, "read the Dockerfile", err)
	if !strings.HasSuffix(string(text), want+"\n") {
		t.Errorf("the Dockerfile must end with:\n%s", want)
	}
}

// extractTar extracts the directories and regular files of an archive under root, with their modes
// and owners.
func extractTar(r *tar.Reader, root string) error {
	for {
		h, err := r.Next()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		path := filepath.Join(root, h.Name)
		if h.Typeflag == tar.TypeDir {
			err = os.MkdirAll(path, 0o755)
		} else if err = os.MkdirAll(filepath.Dir(path), 0o755); err == nil {
			var content []byte
			if content, err = io.ReadAll(r); err == nil {
				err = os.WriteFile(path, content, 0o600)
			}
		}
		mode := os.FileMode(h.Mode & 0o777)
		if h.Mode&0o1000 != 0 {
			mode |= os.ModeSticky
		}
		if err = errors.Join(err, os.Chmod(path, mode), os.Chown(path, h.Uid, h.Gid)); err != nil {
			return fmt.Errorf("%s: %w", h.Name, err)
		}
	}
}

// With other cluster settings than its node has, the restore pod would restore the wrong accounts.
func TestRestorePodHasTheSettingsOfTheNodes(t *testing.T) {
	setting := regexp.MustCompile(`(name: FOREBAY_(DATA|CLUSTER)|image:|accessModes:|securityContext:).*`)
	read := func(file string) []string {
		text, err := os.ReadFile(file)
		must(t, "read "+file, err)
		return slices.Sorted(slices.Values(setting.FindAllString(string(text), -1)))
	}
	got, want := read("../kubernetes-restore.yaml"), read("../kubernetes.yaml")
	if len(want) == 0 || !slices.Equal(got, want) {
		t.Errorf("the restore pod has %q, want %q", got, want)
	}
}
