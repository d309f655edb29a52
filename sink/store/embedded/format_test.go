package embedded

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/klauspost/compress/s2"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

func drawRecord(t *rapid.T) record {
	m := message.Message{Account: rapid.String().Draw(t, "account"), Channel: message.ChannelWebhook,
		Body: rapid.String().Draw(t, "body")}
	id := message.NewID(rapid.Uint64Range(0, 1<<48-1).Draw(t, "ms"), 1, rapid.Uint16Min(1).Draw(t, "node"),
		message.Normal, rapid.Uint64().Draw(t, "random"))
	r := record{expiresAt: message.MaxNodeInstant,
		Record: message.Record{ID: id, Seq: rapid.Uint64().Draw(t, "seq"), Message: m,
			State: message.State{Status: message.Failed, HoldReason: rapid.String().Draw(t, "hold reason")}}}
	if rapid.Bool().Draw(t, "pending") {
		r.Status, r.Destination = message.Queued, rapid.StringN(1, -1, -1).Draw(t, "destination")
		r.dueAt, r.expiresAt = message.NodeInstant(rapid.Int64().Draw(t, "due")),
			message.NodeInstant(rapid.Int64().Draw(t, "expires"))
	}
	return r
}

// encodeSingleRecordBlock returns the key and data of a block that holds only r.
func encodeSingleRecordBlock(r *record) (key, data []byte) {
	ids := newIDRange(r.ID, r.ID)
	return append([]byte{keyPrefixMessage}, ids[:]...), s2.Encode(nil,
		appendBlockEntry(nil, r.ID, appendRecord(nil, r)))
}

// TestChecksumDetectsCorruption checks that the checksum detects any flipped bit, any truncation,
// and an intact value under the wrong key.
func TestChecksumDetectsCorruption(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		r := drawRecord(t)
		blockKey, compressed := encodeSingleRecordBlock(&r)
		for _, c := range []struct {
			key, data []byte
			decode    func(data []byte) (record, error)
		}{
			{blockKey, compressed, func(data []byte) (record, error) {
				blockEntries, err := decodeBlock(blockKey, data)
				if err != nil {
					return record{}, err
				}
				entry := blockEntries[0]
				decoded, encodedMessage, err := decodeRecordHeader(entry.id, entry.recordData)
				if err == nil {
					decoded.Message, err = message.Decode(encodedMessage)
				}
				return decoded, err
			}},
			{messageStateKey(r.ID), appendMutableState(nil, &r), func(data []byte) (record, error) {
				decodedRecord := r
				decodedRecord.State, decodedRecord.Destination, decodedRecord.dueAt, decodedRecord.expiresAt = message.State{}, "", 0, 0
				err := decodeMutableState(&decodedRecord, data)
				return decodedRecord, err
			}},
		} {
			value := addChecksum(c.key, c.data)
			data, err := verifyChecksum(c.key, value)
			if err != nil {
				t.Fatalf("verify checksum: %v", err)
			}
			got, err := c.decode(data)
			if err != nil {
				t.Fatalf("decode: %v", err)
			}
			if diff := cmp.Diff(r, got, cmp.AllowUnexported(record{})); diff != "" {
				t.Errorf("%q (-want +got):\n%s", c.key, diff)
			}
			bit := rapid.IntRange(0, 8*len(value)-1).Draw(t, "bit")
			value[bit/8] ^= 1 << (bit % 8)
			if _, err := verifyChecksum(c.key, value); !isCorrupt(err) {
				t.Errorf("%q: flipping bit %d was not detected", c.key, bit)
			}
			value[bit/8] ^= 1 << (bit % 8)
			if _, err := verifyChecksum(c.key,
				value[:rapid.IntRange(0, len(value)-1).Draw(t, "cut")]); !isCorrupt(err) {
				t.Errorf("%q: truncation was not detected", c.key)
			}
			c.key[len(c.key)-1] ^= 1
			if _, err := verifyChecksum(c.key, value); !isCorrupt(err) {
				t.Errorf("%q: the wrong key was not detected", c.key)
			}
		}
	})
}

// FuzzBlock checks that decoding arbitrary data returns records or an error, and never panics.
func FuzzBlock(f *testing.F) {
	r := record{Record: message.Record{ID: message.NewID(1, 1, 1, message.Normal, 1), Seq: 1,
		Message: message.Message{Account: "a", Channel: message.ChannelArchive},
		State:   message.State{Status: message.Stored}}}
	key, data := encodeSingleRecordBlock(&r)
	f.Add(data)
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, data []byte) {
		block, err := decodeBlock(key, data)
		if err != nil {
			return
		}
		for _, item := range block {
			got, err := decodeEnvelope(item.id, item.recordData)
			if err == nil && got.ID != item.id {
				t.Errorf("decoded %v", got.ID)
			}
		}
	})
}
