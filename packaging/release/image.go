package main

import (
	"archive/tar"
	"bytes"
	"encoding/pem"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"golang.org/x/crypto/x509roots/fallback/bundle"
)

const user = 65532 // without a name or rights anywhere else

// writeImage writes an image with the binary, what it reads, and nothing that could be run beside
// it. Below files are LICENSES and forebay.yaml.
func writeImage(binary, arch, files, version, out string) error {
	layer, err := tarball.LayerFromOpener(func() (io.ReadCloser, error) {
		var b bytes.Buffer
		err := writeFiles(&b, binary, files)
		return io.NopCloser(&b), err
	})
	if err != nil {
		return err
	}
	image, err := mutate.Append(empty.Image, mutate.Addendum{Layer: layer, History: v1.History{Created: v1.Time{Time: commitTime()}, CreatedBy: "make image"}})
	if err != nil {
		return err
	}
	config, err := image.ConfigFile()
	if err != nil {
		return err
	}
	config = config.DeepCopy()
	config.OS, config.Architecture, config.Created = "linux", arch, v1.Time{Time: commitTime()}
	config.Config = v1.Config{
		Entrypoint: []string{"/forebay"}, Cmd: []string{"serve"}, User: fmt.Sprintf("%d:%d", user, user), WorkingDir: "/data",
		Env:          []string{"PATH=/", "FOREBAY_DATA_DIR=/data", "ZONEINFO=/zoneinfo.zip"},
		ExposedPorts: map[string]struct{}{"8080/tcp": {}, "9090/tcp": {}}, Volumes: map[string]struct{}{"/data": {}},
		Labels:     map[string]string{"org.opencontainers.image.title": "forebay", "org.opencontainers.image.version": version},
		StopSignal: "SIGTERM",
		// By the socket for commands, so that nobody can make it unhealthy by holding its ports.
		Healthcheck: &v1.HealthConfig{Test: []string{"CMD", "/forebay", "status"}, Interval: 5 * time.Second},
	}
	if image, err = mutate.ConfigFile(image, config); err != nil {
		return err
	}
	tag, err := name.NewTag("localhost/forebay:latest") // a second one would come before or after it by chance
	if err != nil {
		return err
	}
	return tarball.WriteToFile(out, tag, image)
}

func writeFiles(out io.Writer, binary, files string) error {
	zones, err := zoneinfo()
	if err != nil {
		return err
	}
	w := tar.NewWriter(out)
	dir := func(name string, mode int64, owner int) error {
		return w.WriteHeader(&tar.Header{Typeflag: tar.TypeDir, Name: name, Mode: mode, Uid: owner, Gid: owner, ModTime: commitTime()})
	}
	file := func(name string, mode int64, content []byte, err error) error {
		if err == nil {
			err = w.WriteHeader(&tar.Header{Name: name, Mode: mode, Size: int64(len(content)), ModTime: commitTime()})
		}
		if err == nil {
			_, err = w.Write(content)
		}
		return err
	}
	read := func(name string, mode int64, path string) error {
		content, err := os.ReadFile(path)
		return file(name, mode, content, err)
	}
	for _, step := range []func() error{
		func() error { return dir("data/", 0o700, user) },
		func() error { return dir("tmp/", 0o1777, 0) },
		func() error { return dir("etc/forebay/", 0o755, 0) },
		func() error { return read("etc/forebay/forebay.yaml", 0o644, filepath.Join(files, "forebay.yaml")) },
		func() error { return file("etc/ssl/certs/ca-certificates.crt", 0o644, roots(), nil) },
		func() error {
			return file("etc/passwd", 0o644, fmt.Appendf(nil, "root:x:0:0::/:/\nforebay:x:%d:%d::/data:/\n", user, user), nil)
		},
		func() error { return read("LICENSES", 0o644, filepath.Join(files, "LICENSES")) },
		func() error { return read("zoneinfo.zip", 0o644, zones) },
		func() error { return read("forebay", 0o755, binary) },
		w.Close,
	} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// roots are Mozilla's certificate authorities.
func roots() []byte {
	var out bytes.Buffer
	for root := range bundle.Roots() {
		_ = pem.Encode(&out, &pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate}) // to memory
	}
	return out.Bytes()
}
