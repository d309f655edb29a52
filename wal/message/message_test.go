package message

import (
	"reflect"
	"strings"
	"testing"

	"github.com/go-json-experiment/json/jsontext"
)

// TestEstimatedStoreSizeCountsAllStrings uses reflection to check that every string field counts
// toward the estimate, including fields added later. Fields that are copied into status callbacks,
// such as metadata, must count again for each callback.
func TestEstimatedStoreSizeCountsAllStrings(t *testing.T) {
	const n = 10_000
	m := Message{Channel: ChannelEmail}
	fields := fillStrings(reflect.ValueOf(&m).Elem(), strings.Repeat("x", n))
	m.Fallback = new(m)
	if got, encoded := m.EstimatedStoreSize(), int64(len(m.AppendEncoded(nil))); fields < 25 || got < encoded ||
		got > 6*encoded {
		t.Errorf("%d strings encode to %d bytes, but the estimate is %d", fields, encoded, got)
	}
	withCallback := Message{
		CallbackURL: "https://a.example", Metadata: []MetadataPair{{Key: "a", Value: strings.Repeat("x", n)}},
	}
	if got := withCallback.EstimatedStoreSize(); got < (1+typicalCallbacksPerMessage)*n {
		t.Errorf("with callbacks: got %d", got)
	}
}

// fillStrings sets every string and every []byte in v to the given text. Every map and every other
// slice gets one element, which is filled recursively. The result is the number of values that were
// set.
func fillStrings(v reflect.Value, text string) (n int) {
	switch v.Kind() {
	case reflect.String:
		v.SetString(text)
		return 1
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		return fillStrings(v.Elem(), text)
	case reflect.Struct:
		for i := range v.NumField() {
			if f := v.Type().Field(i); f.IsExported() && f.Type != reflect.PointerTo(v.Type()) {
				n += fillStrings(v.Field(i), text)
			}
		}
	case reflect.Slice:
		if v.Type() == reflect.TypeFor[jsontext.Value]() {
			text = `"` + text + `"`
		}
		if v.Type().Elem().Kind() == reflect.Uint8 {
			v.SetBytes([]byte(text))
			return 1
		}
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		return fillStrings(v.Index(0), text)
	case reflect.Map:
		value := reflect.New(v.Type().Elem()).Elem()
		n = fillStrings(value, text)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.ValueOf(text), value)
	}
	return n
}
