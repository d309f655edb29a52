package message

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"sync"
	"time"
)

// Fingerprint is the first 16 bytes of the SHA-256 of a payload; see Message.PayloadFingerprint.
type Fingerprint [16]byte

// PayloadFingerprint hashes the content that the client submitted. A request and its retry must
// have the same fingerprint, so the hash excludes:
//   - The idempotency key.
//   - The trace context and the request ID, which may differ in a retry.
//   - The TTL. A client that has a fixed deadline sends a smaller TTL with each retry.
//
// Call PayloadFingerprint before defaults such as the callback URL are applied. Otherwise, after a
// default has changed, a retry would look like a different payload.
//
// A retry may reach a later release than the request did, so the fingerprint of a payload must
// never change, not even with a new format version. The hash therefore has its own field numbers.
// It covers every optionalField that is set.
func (m *Message) PayloadFingerprint() Fingerprint {
	in := fingerprintInputPool.Get().(*fingerprintInput)
	defer fingerprintInputPool.Put(in)
	*in = (*in)[:0]

	in.addString(1, m.Account)
	in.addNumber(2, int64(m.Channel))
	in.addNumber(3, int64(m.Priority))
	in.addFlag(4, m.Test)
	in.addFlag(5, m.IsCallback)
	in.addFlag(6, m.IsTestEvent)
	in.addString(7, m.Type)
	in.addString(8, m.To)
	in.addString(9, m.Subject)
	in.addString(10, m.Body)
	in.addString(11, m.HTML)
	in.addString(12, m.ClientRef)
	in.addString(13, m.CallbackURL)
	in.addTime(14, m.SendAt)
	in.addTime(15, m.ContentExpiresAt)
	in.addID(16, m.ResendOf)
	in.addID(17, m.EventID)

	for _, pair := range m.Metadata {
		in.addFlag(18, true) // separates the pairs, whose strings may be empty
		in.addString(19, pair.Key)
		in.addString(20, pair.Value)
	}
	if m.Parts != nil {
		// Marshal sorts map keys and omits empty fields. It cannot fail for a validated message.
		parts, _ := json.Marshal(m.Parts)
		in.addString(21, string(parts))
	}

	if m.Fallback != nil { // its encoding would include its TTL
		fallback, first := m.Fallback.PayloadFingerprint(), *m
		in.addString(23, string(fallback[:]))
		first.Fallback, m = nil, &first
	}

	c, size := codec{out: append(*in, 22)}, len(*in)
	optionalMessageFields.encodeOrDecode(&c, m)
	*in = c.out
	if len(*in) == size+1 { // no optional field is set
		*in = c.out[:size]
	}

	sum := sha256.Sum256(*in)
	return Fingerprint(sum[:16])
}

// fingerprintInput is a sequence of field numbers and values. Zero values are left out, so a new
// field does not change the fingerprints of the messages that do not use the field.
type fingerprintInput []byte

var fingerprintInputPool = sync.Pool{New: func() any { return new(fingerprintInput) }}

func (in *fingerprintInput) addNumber(field byte, v int64) {
	if v != 0 {
		*in = binary.AppendVarint(append(*in, field), v)
	}
}

func (in *fingerprintInput) addString(field byte, v string) {
	in.addNumber(field, int64(len(v)))
	*in = append(*in, v...)
}

func (in *fingerprintInput) addFlag(field byte, v bool) {
	if v {
		in.addNumber(field, 1)
	}
}

func (in *fingerprintInput) addTime(field byte, v time.Time) {
	if !v.IsZero() {
		in.addNumber(field, v.UnixMilli())
	}
}

func (in *fingerprintInput) addID(field byte, v ID) {
	if !v.IsZero() {
		in.addString(field, string(v[:]))
	}
}
