package message

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"math/rand/v2"
	"time"
)

// ID names a message. It is a UUIDv7 (RFC 9562 §5.7) that says where the message is:
//
//	48 bits  Unix time in ms        when it was accepted
//	 4 bits  version = 7
//	12 bits  counter                within the millisecond
//	 2 bits  variant = 0b10
//	16 bits  node                   which appliance has it, 1–65535
//	 2 bits  lane                   its priority there
//	44 bits  random
//
// IDs of one node sort in the order of acceptance, byte by byte.
type ID [16]byte

var ErrInvalidID = errors.New("not a message id") // returned for text that is not an ID of ours

const (
	maxCounter = 1<<12 - 1
	randomBits = 44
)

// NewID puts an ID together: Unix time in ms, a counter up to 4095, and the low 44 bits of random.
func NewID(ms uint64, counter, node uint16, priority Priority, random uint64) ID {
	var id ID
	hi := ms<<16 | 7<<12 | uint64(counter&maxCounter)
	lo := uint64(0b10)<<62 | uint64(node)<<46 | uint64(priority&3)<<randomBits
	lo |= random & (1<<randomBits - 1)
	binary.BigEndian.PutUint64(id[:8], hi)
	binary.BigEndian.PutUint64(id[8:], lo)
	return id
}

// RandomID makes an ID for a message that is not numbered. It does not sort among the others of its
// millisecond.
func RandomID(now time.Time, node uint16, priority Priority) ID {
	random := rand.Uint64()
	return NewID(uint64(now.UnixMilli()), uint16(random>>randomBits), node, priority, random)
}

func (id ID) hi() uint64 { return binary.BigEndian.Uint64(id[:8]) }
func (id ID) lo() uint64 { return binary.BigEndian.Uint64(id[8:]) }

// UnixMilli is the time of acceptance as Unix time in milliseconds.
func (id ID) UnixMilli() uint64 { return id.hi() >> 16 }
func (id ID) Time() time.Time   { return time.UnixMilli(int64(id.UnixMilli())).UTC() }

// Counter is the number of the message within its millisecond, 0–4095.
func (id ID) Counter() uint16 { return uint16(id.hi()) & maxCounter }

// Node is the number of the appliance that issued the ID.
func (id ID) Node() uint16 { return uint16(id.lo() >> 46) }

// Priority is the priority that the message was accepted with.
func (id ID) Priority() Priority { return Priority(id.lo() >> randomBits & 3) }

// Compare orders IDs byte by byte: those of one node by acceptance.
func (id ID) Compare(other ID) int { return bytes.Compare(id[:], other[:]) }

// MinIDAt is less than or equal to every ID of a time at or after t, and greater than every earlier
// one.
func MinIDAt(t time.Time) (id ID) {
	ms := t.Add(time.Millisecond - 1).UnixMilli()
	binary.BigEndian.PutUint64(id[:], uint64(min(max(ms, 0), 1<<48-1))<<16)
	return id
}

// Prev returns the ID right before this one, in the order of Compare.
func (id ID) Prev() ID {
	for i := len(id) - 1; i >= 0; i-- {
		id[i]--
		if id[i] != 0xff {
			break
		}
	}
	return id
}

// next returns the ID right after this one, in the order of Compare.
func (id ID) next() ID {
	for i := len(id) - 1; i >= 0; i-- {
		id[i]++
		if id[i] != 0 {
			break
		}
	}
	return id
}

func (id ID) IsZero() bool { return id == ID{} }

// Valid reports whether version, variant and node are those of an ID of ours.
func (id ID) Valid() bool { return id[6]>>4 == 7 && id[8]>>6 == 0b10 && id.Node() != 0 }

// AppendText appends the canonical form, 36 characters, to dst.
func (id ID) AppendText(dst []byte) ([]byte, error) {
	dst = hex.AppendEncode(dst, id[0:4])
	dst = hex.AppendEncode(append(dst, '-'), id[4:6])
	dst = hex.AppendEncode(append(dst, '-'), id[6:8])
	dst = hex.AppendEncode(append(dst, '-'), id[8:10])
	dst = hex.AppendEncode(append(dst, '-'), id[10:16])
	return dst, nil
}

func (id ID) String() string {
	var buf [36]byte
	text, _ := id.AppendText(buf[:0])
	return string(text)
}

func (id ID) MarshalText() ([]byte, error) { return id.AppendText(make([]byte, 0, 36)) }

// UnmarshalText returns ErrInvalidID for other forms. The nil UUID is the zero ID.
func (id *ID) UnmarshalText(text []byte) error {
	if string(text) == (ID{}).String() {
		*id = ID{}
		return nil
	}
	parsed, err := ParseID(string(text))
	if err != nil {
		return err
	}
	*id = parsed
	return nil
}

// ParseID reads the canonical form, in lower or upper case. The error is ErrInvalidID, also for a UUID
// that is not one of ours.
func ParseID(s string) (ID, error) {
	var id ID
	if len(s) != 36 || s[8] != '-' || s[13] != '-' || s[18] != '-' || s[23] != '-' {
		return ID{}, ErrInvalidID
	}
	digits := s[:8] + s[9:13] + s[14:18] + s[19:23] + s[24:]
	if _, err := hex.Decode(id[:], []byte(digits)); err != nil || !id.Valid() {
		return ID{}, ErrInvalidID
	}
	return id, nil
}

// SeqPosition is a number with its id. They rise together, so the last one says how far a node has come.
type SeqPosition struct {
	Seq uint64
	ID  ID
}
