package stop

import (
	"fmt"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	jsonv1 "github.com/go-json-experiment/json/v1"
)

// Snapshot is the JSON encoding of a Journal.
type Snapshot struct {
	progress
	Stops []*Stop `json:"stops,omitempty"`
	Gaps  []Gap   `json:"gaps,omitempty"`
}

// Clone returns a copy of j that can only be encoded. It takes constant time.
func (j *Journal) Clone() *Journal {
	j.mu.Lock() // copying a B-tree updates its copy-on-write counter
	defer j.mu.Unlock()
	return &Journal{progress: j.progress, stops: j.stops.Copy(), gaps: gapSet{byPosition: j.gaps.byPosition.Copy()}}
}

// IsZero reports whether no command has been applied to j. A Raft snapshot then omits it.
func (j *Journal) IsZero() bool {
	j.mu.RLock()
	defer j.mu.RUnlock()
	return j.MaxBytes == 0
}

// MarshalJSONTo implements json.MarshalerTo.
func (j *Journal) MarshalJSONTo(enc *jsontext.Encoder) error {
	c := j.Clone()
	return json.MarshalEncode(enc, Snapshot{c.progress, c.stops.Values(), c.gaps.byPosition.Items()})
}

// UnmarshalJSONFrom implements json.UnmarshalerFrom. j must come from NewJournal, and not be in use.
func (j *Journal) UnmarshalJSONFrom(dec *jsontext.Decoder) error {
	var snapshot Snapshot
	if err := json.UnmarshalDecode(dec, &snapshot); err != nil {
		return fmt.Errorf("decode journal of stops: %w", err)
	}

	j.progress = snapshot.progress
	for _, s := range snapshot.Stops {
		j.insert(s.compact())
	}
	for _, g := range snapshot.Gaps {
		j.gaps.extend(g)
	}
	return nil
}

// A time.Duration has no default encoding, so the types that have one must choose it.
var asNanoseconds = jsonv1.FormatDurationAsNano(true)

type (
	plainCopies Copies
	plainStart  Start
)

// MarshalJSONTo implements json.MarshalerTo.
func (c *Copies) MarshalJSONTo(enc *jsontext.Encoder) error {
	return json.MarshalEncode(enc, (*plainCopies)(c), asNanoseconds)
}

// UnmarshalJSONFrom implements json.UnmarshalerFrom.
func (c *Copies) UnmarshalJSONFrom(dec *jsontext.Decoder) error {
	return json.UnmarshalDecode(dec, (*plainCopies)(c), asNanoseconds)
}

// MarshalJSONTo implements json.MarshalerTo.
func (s *Start) MarshalJSONTo(enc *jsontext.Encoder) error {
	return json.MarshalEncode(enc, (*plainStart)(s), asNanoseconds)
}

// UnmarshalJSONFrom implements json.UnmarshalerFrom.
func (s *Start) UnmarshalJSONFrom(dec *jsontext.Decoder) error {
	return json.UnmarshalDecode(dec, (*plainStart)(s), asNanoseconds)
}
