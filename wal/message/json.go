package message

import (
	"time"

	"github.com/go-json-experiment/json"
)

// wireRecord is a Record on its way from one node to another: in the log's encodings, with what these
// don't have. Clients and operators get other JSON: see httpapi.MessageView.
type wireRecord struct {
	Entry       Entry
	Destination string `json:",omitzero"`
	Age         int64  `json:",omitzero"` // ns
	HoldCause   string `json:",omitzero"`
}

// MarshalJSON is for calls between nodes. It leaves out the Deliveries.
func (r Record) MarshalJSON() ([]byte, error) {
	e := Entry{ID: r.ID, Seq: r.Seq, Accepted: r.Accepted}
	e.Payload, e.Progress = r.Message.AppendEncoded(nil), r.State.AppendEncoded(nil)
	return json.Marshal(wireRecord{e, r.Destination, int64(r.Age), r.HoldCause})
}

func (r *Record) UnmarshalJSON(data []byte) (err error) {
	var wire wireRecord
	if err = json.Unmarshal(data, &wire); err != nil {
		return err
	}
	*r, err = wire.Entry.Record()
	r.Destination, r.Age, r.HoldCause = wire.Destination, time.Duration(wire.Age), wire.HoldCause
	return err
}

// MarshalJSON is for calls between nodes: what Append writes, in base64.
func (s State) MarshalJSON() ([]byte, error) { return json.Marshal(s.AppendEncoded(nil)) }

func (s *State) UnmarshalJSON(data []byte) (err error) {
	var encoded []byte
	if err = json.Unmarshal(data, &encoded); err == nil {
		*s, err = DecodeState(encoded)
	}
	return err
}

// Timestamp is a time as clients see it: in UTC, with milliseconds.
type Timestamp struct{ time.Time }

// TimestampLayout is RFC 3339, always with three decimals, so that it sorts as text.
const TimestampLayout = "2006-01-02T15:04:05.000Z"

func (t Timestamp) MarshalJSON() ([]byte, error) {
	return append(t.UTC().AppendFormat([]byte{'"'}, TimestampLayout), '"'), nil
}
