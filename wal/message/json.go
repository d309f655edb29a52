package message

import (
	"time"

	"github.com/go-json-experiment/json"
)

// parcel is a Record on its way from one node to another: in the log's encodings, with what these
// don't have. Clients and operators get other JSON: see httpapi.View.
type parcel struct {
	Entry       Entry
	Destination string `json:",omitzero"`
	Age         int64  `json:",omitzero"` // ns
	HoldCause   string `json:",omitzero"`
}

// MarshalJSON is for calls between nodes. It leaves out the Deliveries.
func (r Record) MarshalJSON() ([]byte, error) {
	e := Entry{ID: r.ID, Seq: r.Seq, Accepted: r.Accepted}
	e.Payload, e.Progress = r.Message.Append(nil), r.State.Append(nil)
	return json.Marshal(parcel{e, r.Destination, int64(r.Age), r.HoldCause})
}

func (r *Record) UnmarshalJSON(text []byte) (err error) {
	var p parcel
	if err = json.Unmarshal(text, &p); err != nil {
		return err
	}
	*r, err = p.Entry.Record()
	r.Destination, r.Age, r.HoldCause = p.Destination, time.Duration(p.Age), p.HoldCause
	return err
}

// MarshalJSON is for calls between nodes: what Append writes, in base64.
func (s State) MarshalJSON() ([]byte, error) { return json.Marshal(s.Append(nil)) }

func (s *State) UnmarshalJSON(text []byte) (err error) {
	var encoded []byte
	if err = json.Unmarshal(text, &encoded); err == nil {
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
