package acceptance

import (
	"archive/zip"
	"bytes"
	"crypto/rand"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
)

// BackUpRaftState returns the replicated state as it is stored in a backup.
func BackUpRaftState(t *testing.T, n *appliancetest.Node) []byte {
	t.Helper()
	var backup bytes.Buffer
	_, err := n.Admin.Backup(t.Context(), &backup)
	must(t, "back up", err)
	archive, err := zip.NewReader(bytes.NewReader(backup.Bytes()), int64(backup.Len()))
	must(t, "open the backup", err)
	text, err := fs.ReadFile(archive, "raft")
	must(t, "read the backup", err)
	return text
}

func NewKeyFile(t *testing.T) string {
	t.Helper()
	path, key := filepath.Join(t.TempDir(), "key"), make([]byte, 32)
	rand.Read(key)
	must(t, "write a key", os.WriteFile(path, fmt.Appendf(nil, "%x\n", key), 0o600))
	return path
}

// FindOnDisk returns the names of the files in a node's Raft directory, and of the other small
// files in the data directory, that contain any of the texts. It also searches a backup.
func FindOnDisk(t *testing.T, n *appliancetest.Node, texts ...string) (found []string) {
	t.Helper()
	search := func(name string, content []byte) {
		if slices.ContainsFunc(texts, func(text string) bool { return bytes.Contains(content, []byte(text)) }) {
			found = append(found, name)
		}
	}
	must(t, "search the data directory",
		filepath.WalkDir(n.DataDir(), func(path string, d fs.DirEntry, err error) error {
			if err != nil || !d.Type().IsRegular() {
				return err
			}
			if info, err := d.Info(); err != nil || info.Size() > 8<<20 && !strings.Contains(path, "/raft/") {
				return nil // Badger's preallocated files
			}
			content, _ := os.ReadFile(path)
			search(d.Name(), content)
			return nil
		}))
	search("backup", BackUpRaftState(t, n))
	return found
}

func Reencrypt(t *testing.T, n *appliancetest.Node, body cluster.ReencryptRequest) (cluster.EncryptionStatus, error) {
	return admin.Call[cluster.EncryptionStatus](t.Context(), n.Admin.Client, "POST /encryption/reencrypt", body)
}
