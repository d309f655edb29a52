package disk

import (
	"bytes"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"

	"github.com/go-json-experiment/json"
)

// ErrCorrupt means that a file's contents do not match its checksum.
var ErrCorrupt = errors.New("corrupt")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// ReadChecksummedJSON decodes a file written by WriteChecksummedJSON into v. The error wraps
// ErrCorrupt if the checksum does not match, and fs.ErrNotExist if the file does not exist.
func ReadChecksummedJSON(path string, v any) error {
	return readChecksummedJSON(path, v, json.RejectUnknownMembers(true))
}

// ReadExtensibleJSON is like ReadChecksummedJSON, but ignores unknown fields. It is for the files
// that stay in the data directory when an older release restores a backup. A later release may add
// optional fields to such a file, but must not change the existing ones.
func ReadExtensibleJSON(path string, v any) error { return readChecksummedJSON(path, v) }

func readChecksummedJSON(path string, v any, options ...json.Options) error {
	data, err := os.ReadFile(path)
	if err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	checksumOffset := max(bytes.LastIndexByte(data, ' '), 0)
	if string(data[checksumOffset:]) != checksumSuffix(data[:checksumOffset]) {
		return fmt.Errorf("%s: %w: checksum mismatch", path, ErrCorrupt)
	}
	err = json.Unmarshal(data[:checksumOffset], v, options...)
	if err != nil {
		// The JSON cannot be decoded although the checksum matches. The file is therefore not
		// corrupt, and was probably written by a newer version of Forebay.
		return fmt.Errorf("read %s: %w", path, err)
	}
	return nil
}

func checksumSuffix(data []byte) string {
	return fmt.Sprintf(" %08x\n", crc32.Checksum(data, castagnoli))
}

// WriteChecksummedJSON writes v to a small file as one line: the JSON, a space, and the CRC-32C of
// the JSON in hexadecimal. The file is replaced atomically and durably, so after a crash it has
// either its old or its new contents.
func WriteChecksummedJSON(path string, v any) error {
	data, err := json.Marshal(v, json.Deterministic(true))
	if err == nil {
		err = ReplaceFile(path, OwnerOnlyPermissions, func(w io.Writer) error {
			_, err := w.Write(append(data, checksumSuffix(data)...))
			return err
		})
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}
