package golden

import (
	"os"
	"strings"
	"testing"
)

// failureRecorder is a test whose failures do not fail the real test.
type failureRecorder struct {
	testing.TB
	failed bool
}

func (r *failureRecorder) Name() string          { return "TestGoldenFormat" }
func (r *failureRecorder) Fail()                 { r.failed = true }
func (r *failureRecorder) Errorf(string, ...any) { r.failed = true }
func (r *failureRecorder) Failed() bool          { return r.failed }

func TestMakeGenerateOnlyAddsLines(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, step := range []struct {
		generate, values, wantFile string
		wantFailure                bool
	}{
		{"1", "a", "v: a\n", false},
		{"", "a b", "v: a\n", true},
		{"1", "a b", "v: a\nv: b\n", false},
		{"1", "a c", "v: a\nv: b\n", true},
		{"", "a b", "v: a\nv: b\n", false},
	} {
		t.Setenv("FOREBAYTEST_GENERATE", step.generate)
		r := &failureRecorder{TB: t}
		Check(r, 1, func(f *File) {
			for value := range strings.FieldsSeq(step.values) {
				f.Value("v", value)
			}
		})
		got, err := os.ReadFile("testdata/format-1.golden")
		if string(got) != step.wantFile || r.failed != step.wantFailure {
			t.Fatalf("%+v: got %q, %v, failure %v", step, got, err, r.failed)
		}
	}
}
