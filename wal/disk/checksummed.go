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

// ErrDamaged means that a file is not what Write wrote.
var ErrDamaged = errors.New("damaged")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Read reads into v what Write wrote. The error is ErrDamaged if the file has changed since, and
// fs.ErrNotExist if there is none.
func Read(path string, v any) error {
	data, err := os.ReadFile(path)
	if err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	at := max(bytes.LastIndexByte(data, ' '), 0)
	if string(data[at:]) != sumOf(data[:at]) {
		return fmt.Errorf("%s: %w: the checksum does not match", path, ErrDamaged)
	}
	if err := json.Unmarshal(data[:at], v, json.RejectUnknownMembers(true)); err != nil {
		return fmt.Errorf("read %s: %w", path, err) // a newer version wrote it
	}
	return nil
}

func sumOf(text []byte) string { return fmt.Sprintf(" %08x\n", crc32.Checksum(text, castagnoli)) }

// Write replaces the file, durably.
func Write(path string, v any) error {
	text, err := json.Marshal(v, json.Deterministic(true))
	if err == nil {
		err = Replace(path, Private, func(w io.Writer) error {
			_, err := w.Write(append(text, sumOf(text)...))
			return err
		})
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}
