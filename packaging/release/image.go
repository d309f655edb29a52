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

// imageUID is the unprivileged user and group ID that the container runs as. Hosts do not normally
// assign this ID to a user.
const imageUID = 65532

// writeImage writes a container image to the tar file outPath. The image contains the Forebay
// binary, which is its only executable, and the files that the binary reads. filesDir must contain
// LICENSES and forebay.yaml.
func writeImage(binary, arch, filesDir, version, outPath string) error {
	layer, err := tarball.LayerFromOpener(func() (io.ReadCloser, error) {
		var b bytes.Buffer
		err := writeLayer(&b, binary, filesDir)
		return io.NopCloser(&b), err
	})
	if err != nil {
		return err
	}

	image, err := mutate.Append(empty.Image, mutate.Addendum{
		Layer: layer, History: v1.History{Created: v1.Time{Time: commitTime()}, CreatedBy: "make image"},
	})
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
		Entrypoint: []string{"/forebay"}, Cmd: []string{"serve"}, User: fmt.Sprintf("%d:%d", imageUID, imageUID),
		WorkingDir: "/data",
		Env: []string{
			"PATH=/", "FOREBAY_DATA_DIR=/data", "ZONEINFO=/zoneinfo.zip",
			// Naming the file makes it an error if a mount hides it.
			"FOREBAY_CONFIG=/etc/forebay/forebay.yaml",
		},
		ExposedPorts: map[string]struct{}{"8080/tcp": {}, "9090/tcp": {}}, Volumes: map[string]struct{}{"/data": {}},
		Labels: map[string]string{
			"org.opencontainers.image.title": "forebay", "org.opencontainers.image.version": version,
		},
		StopSignal: "SIGTERM",
		// The health check runs `forebay status`, which connects to the admin Unix socket. The
		// check therefore passes even if clients have used up all TCP connections.
		Healthcheck: &v1.HealthConfig{Test: []string{"CMD", "/forebay", "status"}, Interval: 5 * time.Second},
	}

	if image, err = mutate.ConfigFile(image, config); err != nil {
		return err
	}

	// Give the image only one tag. Several tags would appear in the archive in varying order, so
	// the archive would not be reproducible.
	tag, err := name.NewTag("localhost/forebay:latest")
	if err != nil {
		return err
	}
	return tarball.WriteToFile(outPath, tag, image)
}

// writeLayer writes the image's file system to out as a tar archive.
func writeLayer(out io.Writer, binary, filesDir string) error {
	zoneinfoFile, err := zoneinfoPath()
	if err != nil {
		return err
	}

	w := tar.NewWriter(out)
	addDir := func(name string, mode int64, owner int) error {
		return w.WriteHeader(&tar.Header{
			Typeflag: tar.TypeDir, Name: name, Mode: mode, Uid: owner, Gid: owner, ModTime: commitTime(),
		})
	}
	addFile := func(name string, mode int64, content []byte, err error) error {
		if err == nil {
			err = w.WriteHeader(&tar.Header{Name: name, Mode: mode, Size: int64(len(content)), ModTime: commitTime()})
		}
		if err == nil {
			_, err = w.Write(content)
		}
		return err
	}
	copyFile := func(name string, mode int64, path string) error {
		content, err := os.ReadFile(path)
		return addFile(name, mode, content, err)
	}

	for _, step := range []func() error{
		func() error { return addDir("data/", 0o700, imageUID) },
		func() error { return addDir("tmp/", 0o1777, 0) },
		func() error { return addDir("etc/forebay/", 0o755, 0) },
		func() error {
			return copyFile("etc/forebay/forebay.yaml", 0o644, filepath.Join(filesDir, "forebay.yaml"))
		},
		func() error { return addFile("etc/ssl/certs/ca-certificates.crt", 0o644, caBundlePEM(), nil) },
		func() error {
			return addFile("etc/passwd", 0o644,
				fmt.Appendf(nil, "root:x:0:0::/:/\nforebay:x:%d:%d::/data:/\n", imageUID, imageUID), nil)
		},
		func() error { return copyFile("LICENSES", 0o644, filepath.Join(filesDir, "LICENSES")) },
		func() error { return copyFile("zoneinfo.zip", 0o644, zoneinfoFile) },
		func() error { return copyFile("forebay", 0o755, binary) },
		w.Close,
	} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// caBundlePEM returns Mozilla's root CA certificates in PEM format.
func caBundlePEM() []byte {
	var out bytes.Buffer
	for root := range bundle.Roots() {
		// Writing to a bytes.Buffer cannot fail.
		_ = pem.Encode(&out, &pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})
	}
	return out.Bytes()
}
