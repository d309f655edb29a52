// Package golden detects changes to what Forebay writes at a released format version.
//
// The release fixtures show that the current source reads old data. A rolling upgrade and a
// rollback also need the opposite: until an upgrade is finalized, the previous release must be able
// to read everything that the current source writes. Each package that defines a format therefore
// has a test named TestGolden..., which describes the format and compares the description with
// testdata/format-N.golden. `make generate` adds new lines to those files. It never changes or
// removes a line, so that regenerating something else cannot hide a broken format.
package golden

import (
	"bytes"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/testenv"
	"forebay/wal/compat"
)

const changeAdvice = `%s: what is written at format version %d has changed (-golden +now):
%s
The previous release must be able to read this, in a rolling upgrade and after a rollback.
  - If a line changed or disappeared, undo that; the comment of package wal/compat has the rules.
  - If a member is new, give its field omitzero and the tag "since". This file then stays as it is.
    The same goes for a new kind of Raft command and its introducedIn.
  - If an RPC is new, make sure that it is not called before the node runs at a new format version.
    Then run "make generate".
  - If this format version is not released yet, delete the file and run "make generate".`

// File collects the description of a package's formats.
type File struct {
	text    strings.Builder
	tb      testing.TB
	version compat.Version
	// pathByStruct says where each struct type was first described.
	pathByStruct map[reflect.Type]string
}

// Check calls describe, and compares the description with the package's golden file for version.
func Check(tb testing.TB, version compat.Version, describe func(*File)) {
	tb.Helper()
	f := &File{tb: tb, version: version, pathByStruct: map[reflect.Type]string{}}
	describe(f)
	path := fmt.Sprintf("testdata/format-%d.golden", version)
	old, _ := os.ReadFile(path) // a new format version has no file yet
	newLines := slices.Collect(strings.Lines(f.text.String()))
	for line := range strings.Lines(string(old)) {
		if !slices.Contains(newLines, line) {
			tb.Fail() // keeps `make generate` from writing the file
		}
	}
	if diff := testenv.DiffGenerated(tb, path, f.text.String()); diff != "" {
		tb.Errorf(changeAdvice, path, version, diff)
	}
}

// Value records values as fmt.Println prints them.
func (f *File) Value(name string, values ...any) {
	f.text.WriteString(name + ": " + fmt.Sprintln(values...))
}

// Bytes records binary strings, with hexadecimal escapes for all but printable ASCII characters.
func (f *File) Bytes(name string, values ...[]byte) {
	var quoted []any
	for _, value := range values {
		var text bytes.Buffer
		for _, b := range value {
			if b < ' ' || b > '~' || b == '"' || b == '\\' {
				fmt.Fprintf(&text, `\x%02x`, b)
			} else {
				text.WriteByte(b)
			}
		}
		quoted = append(quoted, `"`+text.String()+`"`)
	}
	f.Value(name, quoted...)
}

// JSON records the JSON encoding of v.
func (f *File) JSON(name string, v any) {
	f.tb.Helper()
	text, err := json.Marshal(v, json.Deterministic(true))
	if err != nil {
		f.tb.Fatalf("encode %s: %v", name, err)
	}
	f.Value(name, string(text))
}

// RPC records the shapes of an RPC's request and response; see Shape.
func (f *File) RPC(path string, request, response any) {
	f.Shape(path+" request", request)
	f.Shape(path+" response", response)
}
