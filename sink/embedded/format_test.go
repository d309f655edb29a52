package embedded

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/klauspost/compress/s2"
	"pgregory.net/rapid"

	"forebay/wal/message"
)

func anyRecord(t *rapid.T) record {
	m := message.Message{Account: rapid.String().Draw(t, "account"), Channel: message.ChannelWebhook, Body: rapid.String().Draw(t, "body")}
	id := message.NewID(rapid.Uint64Range(0, 1<<48-1).Draw(t, "ms"), 1, rapid.Uint16Min(1).Draw(t, "node"), message.Normal, rapid.Uint64().Draw(t, "random"))
	r := record{expiresAt: message.Never, Record: message.Record{ID: id, Seq: rapid.Uint64().Draw(t, "seq"), Message: m,
		State: message.State{Status: message.Failed, HoldReason: rapid.String().Draw(t, "hold reason")}}}
	if rapid.Bool().Draw(t, "waits") {
		r.Status, r.Destination = message.Queued, rapid.StringN(1, -1, -1).Draw(t, "destination")
		r.dueAt, r.expiresAt = message.Instant(rapid.Int64().Draw(t, "due")), message.Instant(rapid.Int64().Draw(t, "expires"))
	}
	return r
}

// blockOf is a block of one message.
func blockOf(r *record) (key, data []byte) {
	at := newIDRange(r.ID, r.ID)
	return append([]byte{prefixMessage}, at[:]...), s2.Encode(nil, appendItem(nil, r.ID, appendRecord(nil, r)))
}

// TestDamageIsSeen: no flipped bit and no other length in a value goes unseen,
// nor does a sound value under another key.
func TestDamageIsSeen(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		r := anyRecord(t)
		block, packed := blockOf(&r)
		for _, c := range []struct {
			key, data []byte
			decode    func(data []byte) (record, error)
		}{
			{block, packed, func(data []byte) (record, error) {
				all, err := decodeBlock(block, data)
				if err != nil {
					return record{}, err
				}
				return decodeRecord(all[0].id, all[0].data)
			}},
			{stateKey(r.ID), appendMutableState(nil, &r), func(data []byte) (record, error) {
				changed := r
				changed.State, changed.Destination, changed.dueAt, changed.expiresAt = message.State{}, "", 0, 0
				err := decodeMutableState(&changed, data)
				return changed, err
			}},
		} {
			value := addChecksum(c.key, c.data)
			data, err := verifyChecksum(c.key, value)
			if err != nil {
				t.Fatalf("unseal: %v", err)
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
				t.Errorf("%q with bit %d flipped is not seen to be damaged", c.key, bit)
			}
			value[bit/8] ^= 1 << (bit % 8)
			if _, err := verifyChecksum(c.key, value[:rapid.IntRange(0, len(value)-1).Draw(t, "cut")]); !isCorrupt(err) {
				t.Errorf("%q is cut and not seen to be damaged", c.key)
			}
			c.key[len(c.key)-1] ^= 1
			if _, err := verifyChecksum(c.key, value); !isCorrupt(err) {
				t.Errorf("%q under another key is not seen to be damaged", c.key)
			}
		}
	})
}

// FuzzBlock: whatever is on disk, decoding ends in records or an error.
func FuzzBlock(f *testing.F) {
	r := record{Record: message.Record{ID: message.NewID(1, 1, 1, message.Normal, 1), Seq: 1, Message: message.Message{Account: "a", Channel: message.ChannelArchive},
		State: message.State{Status: message.Stored}}}
	key, data := blockOf(&r)
	f.Add(data)
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, data []byte) {
		block, err := decodeBlock(key, data)
		if err != nil {
			return
		}
		for _, i := range block {
			if got, err := decodeRecord(i.id, i.data); err == nil && got.ID != i.id {
				t.Errorf("decoded %v", got.ID)
			}
		}
	})
}
