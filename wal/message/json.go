package message

import (
	"time"

	"github.com/go-json-experiment/json"
)

// wireRecord is the JSON form of a Record in requests between nodes: the WAL entry plus the fields
// that the binary encoding omits. The API uses a different form; see httpapi.MessageView.
type wireRecord struct {
	Entry       Entry  `json:"entry"`
	Destination string `json:"destination,omitzero"`
	Age         int64  `json:"age_ns,omitzero"` // in nanoseconds
	HoldCause   string `json:"hold_cause,omitzero"`
}

// MarshalJSON encodes the record for requests between nodes. It omits Deliveries.
func (r Record) MarshalJSON() ([]byte, error) {
	e := Entry{ID: r.ID, Seq: r.Seq, AcceptedAt: r.AcceptanceTime}
	e.Payload, e.EncodedState = r.Message.AppendEncoded(nil), r.State.AppendEncoded(nil)
	return json.Marshal(wireRecord{e, r.Destination, int64(r.AgeSinceAcceptance), r.HoldCause})
}

func (r *Record) UnmarshalJSON(data []byte) (err error) {
	var wireForm wireRecord
	if err = json.Unmarshal(data, &wireForm); err != nil {
		return err
	}
	*r, err = wireForm.Entry.Record()
	r.Destination = wireForm.Destination
	r.AgeSinceAcceptance = time.Duration(wireForm.Age)
	r.HoldCause = wireForm.HoldCause
	return err
}

// MarshalJSON encodes the state for requests between nodes, as the base64 of AppendEncoded.
func (s State) MarshalJSON() ([]byte, error) { return json.Marshal(s.AppendEncoded(nil)) }

func (s *State) UnmarshalJSON(data []byte) (err error) {
	var encoded []byte
	if err = json.Unmarshal(data, &encoded); err == nil {
		*s, err = DecodeState(encoded)
	}
	return err
}

// Timestamp is a time that marshals to the API's format: UTC with millisecond precision.
type Timestamp struct{ time.Time }

// TimestampLayout is RFC 3339 with exactly three fractional digits, so that timestamps sort
// correctly as strings.
const TimestampLayout = "2006-01-02T15:04:05.000Z"

func (t Timestamp) MarshalJSON() ([]byte, error) {
	return append(t.UTC().AppendFormat([]byte{'"'}, TimestampLayout), '"'), nil
}
