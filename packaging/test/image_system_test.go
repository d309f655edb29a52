//go:build system

package test

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"gopkg.in/yaml.v3"
)

// forContainers finds the variables of appliances in the files for Compose and Kubernetes.
func forContainers(t *testing.T) (all [][]string) {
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
			all = append(all, env)
		}
	}
	text, err = os.ReadFile("../kubernetes.yaml")
	must(t, "read kubernetes.yaml", err)
	for _, part := range strings.Split(string(text), "\n---\n") {
		var set struct {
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
		must(t, "read kubernetes.yaml", yaml.Unmarshal([]byte(part), &set))
		for _, c := range set.Spec.Template.Spec.Containers {
			env := []string{"FOREBAY_NODE=1"}
			for _, v := range c.Env[1:] {
				env = append(env, v.Name+"="+strings.ReplaceAll(v.Value, "$(FOREBAY_NODE)", "1"))
			}
			all = append(all, env)
		}
	}
	if len(all) != 5 {
		t.Fatalf("%d appliances in the two files", len(all))
	}
	return all
}

// TestNodesGetTheirOwnKeyOnly: in neither file does an appliance see the key of another one, or
// that of the authority.
func TestNodesGetTheirOwnKeyOnly(t *testing.T) {
	var compose struct {
		Services map[string]struct{ Command, Volumes []string }
	}
	text, err := os.ReadFile("../compose.yaml")
	must(t, "read compose.yaml", errors.Join(err, yaml.Unmarshal(text, &compose)))
	for _, node := range []string{"1", "2", "3"} {
		if got, want := compose.Services["forebay-"+node].Volumes, []string{"node-" + node + ":/data", "certificate-" + node + ":/certs:ro"}; !slices.Equal(got, want) {
			t.Errorf("forebay-%s sees %v, want %v", node, got, want)
		}
		makes := compose.Services["certificate-"+node]
		if got, want := strings.Join(makes.Command, " "), "cluster certs --ca /tmp --dir /data "+node; got != want || !slices.Contains(makes.Volumes, "certificate-"+node+":/data") {
			t.Errorf("certificate-%s has %v from %q, want %q", node, makes.Volumes, got, want)
		}
	}
	text, err = os.ReadFile("../kubernetes.yaml")
	must(t, "read kubernetes.yaml", err)
	mounts := 0
	for line := range strings.Lines(string(text)) {
		if strings.Contains(line, "{name: certificates, mountPath") {
			mounts++
			if !strings.Contains(line, "subPath: ca.pem") && !strings.Contains(line, "subPathExpr: node-$(FOREBAY_NODE)") {
				t.Errorf("an appliance sees more than its own key: %s", line)
			}
		}
	}
	if mounts != 3 {
		t.Errorf("%d certificates are mounted, want 3", mounts)
	}
}

// TestImage runs the container image as its configuration says: with its files alone, as its user, with
// its variables. Few kernels let a container start inside of another, so this is no container.
// make release has it try the images of the release, those for other processors under qemu.
func TestImage(t *testing.T) {
	requireRoot(t) // for chroot
	file := os.Getenv("FOREBAYTEST_IMAGE")
	if file == "" {
		requirePrograms(t, "make")
		if out, err := exec.Command("make", "-C", "../..", "--silent", "image").CombinedOutput(); err != nil {
			t.Fatalf("make image: %v\n%s", err, out)
		}
		file = "../../dist/forebay-image.tar"
	}
	if info, err := os.Stat(file); err != nil || info.Size() > 40<<20 {
		t.Fatalf("the image has %d bytes, want 40 MiB at most; %v", info.Size(), err)
	}
	image, err := tarball.ImageFromPath(file, nil)
	must(t, "read the image", err)
	config, err := image.ConfigFile()
	must(t, "read its configuration", err)
	root := filepath.Join(t.TempDir(), "root")
	files := mutate.Extract(image)
	must(t, "unpack it", unpack(tar.NewReader(files), root))
	must(t, "unpack it", files.Close())
	must(t, "open the way to it", errors.Join(os.Chmod(filepath.Dir(root), 0o755), os.Chmod(filepath.Dir(filepath.Dir(root)), 0o755)))

	if config.Architecture != runtime.GOARCH {
		emulator := map[string]string{"arm64": "/usr/bin/qemu-aarch64-static", "amd64": "/usr/bin/qemu-x86_64-static"}[config.Architecture]
		requirePrograms(t, emulator)
		program, err := os.ReadFile(emulator)
		must(t, "read the emulator", errors.Join(err, os.WriteFile(root+"/emulator", program, 0o755)))
		config.Config.Entrypoint = append([]string{"/emulator"}, config.Config.Entrypoint...)
	}

	id, group, _ := strings.Cut(config.Config.User, ":")
	uid, err1 := strconv.Atoi(id)
	gid, err2 := strconv.Atoi(group)
	must(t, "read its user", errors.Join(err1, err2))
	if uid == 0 {
		t.Error("the image runs as root")
	}
	env := append(config.Config.Env, "FOREBAY_HTTP_LISTEN=127.0.0.1:0", "FOREBAY_HTTP_OPS_LISTEN=127.0.0.1:0")
	command := func(args ...string) *exec.Cmd {
		args = append(config.Config.Entrypoint, args...)
		return &exec.Cmd{Path: args[0], Args: args, Dir: config.Config.WorkingDir, Env: env,
			SysProcAttr: &syscall.SysProcAttr{Chroot: root, Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}}}
	}
	serve := command(config.Config.Cmd...)
	said := filepath.Join(t.TempDir(), "log")
	log, err := os.Create(said)
	must(t, "make a file for its log", err)
	defer log.Close()
	serve.Stdout, serve.Stderr = log, log
	must(t, "start it", serve.Start())
	defer func() {
		must(t, "stop it", serve.Process.Signal(syscall.SIGTERM))
		if err := serve.Wait(); err != nil || t.Failed() {
			text, _ := os.ReadFile(said)
			t.Errorf("it ended with %v:\n%s", err, text)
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
	eventually(t, time.Minute, "it is ready", func() bool {
		text, err := os.ReadFile(said)
		must(t, "read its log", err)
		_, after, ready := strings.Cut(string(text), `"api":"`)
		address, _, _ := strings.Cut(after, `"`)
		env = append(env, "FOREBAY_URL=http://"+address)
		return ready
	})
	run("account", "create", "acme", "--plan", "basic")
	run("cluster", "certs", "--dir", "/data/certs", "1", "2", "3")
	must(t, "write secrets", errors.Join(os.Mkdir(root+"/secrets", 0o755), os.Symlink("/data/certs", root+"/certs"), os.Symlink("/data/certs", root+"/certificates"),
		os.Symlink("node-1.pem", root+"/data/certs/node.pem"), os.Symlink("node-1-key.pem", root+"/data/certs/node-key.pem"), // as mounted
		os.WriteFile(root+"/secrets/admin-token", []byte(strings.Repeat("t0", 20)), 0o644), os.WriteFile(root+"/secrets/database-url", []byte("postgres://u:p@db/x?sslmode=disable"), 0o644)))
	for _, set := range forContainers(t) {
		check := command("config", "check")
		check.Env = append(slices.Clone(config.Config.Env), set...)
		if out, err := check.CombinedOutput(); err != nil {
			t.Errorf("%v: %v\n%s", set, err, out)
		}
	}
	env = append(env, "FOREBAY_KEY="+run("key", "create", "acme"))
	if sent := run("send", "--wait", "30", "--output", "json", "from an image"); !strings.Contains(sent, `"stored"`) {
		t.Errorf("a message: %s", sent)
	}
}

func unpack(r *tar.Reader, root string) error {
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
