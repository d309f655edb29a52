package message

import (
	"reflect"
	"strings"
	"testing"

	"github.com/go-json-experiment/json/jsontext"
)

// TestStored: whatever text a message has counts, also in fields that are added later. What callbacks repeat of it counts for each
// of them.
func TestStored(t *testing.T) {
	const n = 10_000
	m := Message{Channel: ChannelEmail}
	fields := fill(reflect.ValueOf(&m).Elem(), strings.Repeat("x", n))
	if got, encoded := m.EstimatedStoreSize(), int64(len(m.AppendEncoded(nil))); fields < 25 || got < encoded || got > 6*encoded {
		t.Errorf("%d texts, encoded in %d bytes, count as %d", fields, encoded, got)
	}
	reported := Message{CallbackURL: "https://a.example", Metadata: []MetadataPair{{Key: "a", Value: strings.Repeat("x", n)}}}
	if got := reported.EstimatedStoreSize(); got < (1+typicalCallbackCount)*n {
		t.Errorf("with callbacks: got %d", got)
	}
}

// fill gives every text in v the same value, and each list and map one element. It returns the number of texts.
func fill(v reflect.Value, text string) (n int) {
	switch v.Kind() {
	case reflect.String:
		v.SetString(text)
		return 1
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		return fill(v.Elem(), text)
	case reflect.Struct:
		for i := range v.NumField() {
			if v.Type().Field(i).IsExported() {
				n += fill(v.Field(i), text)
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
		return fill(v.Index(0), text)
	case reflect.Map:
		value := reflect.New(v.Type().Elem()).Elem()
		n = fill(value, text)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.ValueOf(text), value)
	}
	return n
}
