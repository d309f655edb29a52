package message

import (
	"bytes"
	"strings"
	"testing"
	"time"
)

type exampleFields struct {
	Old   string
	Flag  bool      `since:"3" number:"9"`
	Text  string    `since:"2" number:"1"`
	Count int       `since:"2" number:"2"`
	At    time.Time `since:"2" number:"3"`
	ID    ID        `since:"2" number:"4"`
}

func TestOnlyOptionalFieldsThatAreSetTakeBytes(t *testing.T) {
	fields, text := findOptionalFields[exampleFields](), strings.Repeat("x", 127)
	for encoding, want := range map[string]exampleFields{
		"":                         {},
		"\x01\x7f" + text:          {Text: text},
		"\x02\x80\x02\x09\x01":     {Flag: true, Count: 256},
		"\x03\x05":                 {At: time.UnixMilli(5).UTC()},
		"\x04\x100123456789abcdef": {ID: ID([]byte("0123456789abcdef"))},
	} {
		var encoder codec
		fields.encodeOrDecode(&encoder, &want)
		if hint := fields.sizeHint(&want); string(encoder.out) != encoding || hint < len(encoding) {
			t.Errorf("got %q and the size hint %d, want %q", encoder.out, hint, encoding)
		}
		got, decoder := exampleFields{}, codec{decoding: true, in: encoding}
		fields.encodeOrDecode(&decoder, &got)
		if got != want || decoder.inputInvalid || decoder.in != "" {
			t.Errorf("%q: got %+v and %+v, want %+v", encoding, got, decoder, want)
		}
	}
}

func TestMalformedOptionalFieldsAreInvalid(t *testing.T) {
	for name, encoding := range map[string]string{
		"unknown": "\x05\x01", "repeated": "\x09\x01\x09\x01", "out of order": "\x09\x01\x02\x01",
		"no value": "\x09", "truncated": "\x01\x02a",
	} {
		c := codec{decoding: true, in: encoding}
		findOptionalFields[exampleFields]().encodeOrDecode(&c, &exampleFields{})
		if !c.inputInvalid && c.in == "" {
			t.Errorf("%s: the input was accepted", name)
		}
	}
}

func TestOptionalFieldNeedsUnusedNumber(t *testing.T) {
	type missing struct {
		A bool `since:"2"`
	}
	type repeated struct {
		A, B bool `since:"2" number:"1"`
	}
	for name, find := range map[string]func(){
		"missing":  func() { findOptionalFields[missing]() },
		"repeated": func() { findOptionalFields[repeated]() },
	} {
		t.Run(name, func(t *testing.T) {
			defer func() { _ = recover() }()
			find()
			t.Error("the declaration was accepted")
		})
	}
}

func TestDecodingRejectsUnknownFields(t *testing.T) {
	m, s := goldenMessage(), goldenState()
	if _, err := Decode(append(m.AppendEncoded(nil), 255, 1)); err == nil {
		t.Error("a message has an unknown field, but was decoded")
	}
	if _, err := DecodeState(append(s.AppendEncoded(nil), 255, 1)); err == nil {
		t.Error("a state has an unknown field, but was decoded")
	}
	renamed := bytes.Replace(m.AppendEncoded(nil), []byte(`"caption"`), []byte(`"unknown"`), 1)
	if _, err := Decode(renamed); err == nil {
		t.Error("a message has an unknown channel field, but was decoded")
	}
}

func TestEncodingDoesNotAllocate(t *testing.T) {
	buffer, fields := make([]byte, 0, 256), findOptionalFields[exampleFields]()
	allocations := testing.AllocsPerRun(100, func() {
		m, s := Message{Channel: ChannelArchive, Body: "b"}, State{Status: Queued}
		if _, err := (Entry{Payload: m.AppendEncoded(buffer)}).Record(); err != nil {
			t.Fatal(err)
		}
		c := codec{out: s.AppendEncoded(buffer)}
		fields.encodeOrDecode(&c, &exampleFields{Text: "a", Flag: true})
	})
	if allocations > 0 {
		t.Errorf("got %v allocations, want none", allocations)
	}
}
