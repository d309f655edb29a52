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

// ErrCorrupt means that a file is not what Write wrote.
var ErrCorrupt = errors.New("damaged")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// ReadChecksummedJSON reads into v what Write wrote. The error is ErrCorrupt if the file has changed since, and
// fs.ErrNotExist if there is none.
func ReadChecksummedJSON(path string, v any) error {
	data, err := os.ReadFile(path)
	if err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	checksumOffset := max(bytes.LastIndexByte(data, ' '), 0)
	if string(data[checksumOffset:]) != checksumSuffix(data[:checksumOffset]) {
		return fmt.Errorf("%s: %w: the checksum does not match", path, ErrCorrupt)
	}
	if err := json.Unmarshal(data[:checksumOffset], v, json.RejectUnknownMembers(true)); err != nil {
		return fmt.Errorf("read %s: %w", path, err) // a newer version wrote it
	}
	return nil
}

func checksumSuffix(data []byte) string {
	return fmt.Sprintf(" %08x\n", crc32.Checksum(data, castagnoli))
}

// WriteChecksummedJSON replaces the file, durably.
func WriteChecksummedJSON(path string, v any) error {
	data, err := json.Marshal(v, json.Deterministic(true))
	if err == nil {
		err = ReplaceFile(path, Private, func(w io.Writer) error {
			_, err := w.Write(append(data, checksumSuffix(data)...))
			return err
		})
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}
