package embedded

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"hash/fnv"
	"strings"

	"github.com/dgraph-io/badger/v4"
	"github.com/klauspost/compress/s2"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// The first byte of a key says what it is.
const (
	prefixMessage  = 'm' // this one and the next three have blocks
	prefixAccount  = 'a'
	prefixStatus   = 'f'
	prefixRef      = 'r'
	prefixState    = 'n'
	prefixClaim    = 'c'
	prefixProvider = 'p'
	prefixReady    = 'q'
	prefixLater    = 't'
	prefixExpires  = 'o'
	prefixSent     = 'w'
	prefixEarly    = 'e'
	prefixUsage    = 'u'
	prefixText     = 'l'
	prefixListed   = 's'
	prefixWaiting  = 'b'
)

const (
	formatVersion = 8 // of the keys and values that doc.go describes
	idLen         = len(message.ID{})
	sumLen        = 4 // CRC-32C
	daySeconds    = 24 * 60 * 60
)

var (
	headKey    = []byte(badgerfile.CheckpointKey)
	heldKey    = []byte("xheld")
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	errShort   = errors.New("too short")
)

func isDamaged(err error) bool { return errors.Is(err, badgerfile.ErrCorrupt) }

// damagedAt returns the error that the value of a key is damaged.
func damagedAt(key []byte, err error) error {
	what := fmt.Sprintf("value of %q", key)
	switch key[0] {
	case prefixMessage, prefixAccount, prefixStatus, prefixRef:
		at := extentOf(key)
		what = fmt.Sprintf("block of the messages from %s to %s", at.first(), at.last())
	case prefixState:
		what = "state of message " + keyID(key).String()
	case prefixClaim:
		what = fmt.Sprintf("claim %q", key)
	case prefixUsage:
		what = fmt.Sprintf("count %q", key)
	}
	return fmt.Errorf("%w %s: %w", badgerfile.ErrCorrupt, what, err)
}

// seal returns the value for a key with data: a checksum and the data. The checksum is also over
// the key, so that a value that turns up under another key does not count. Without data, the value
// is empty.
func seal(key, data []byte) []byte {
	if data == nil {
		return nil
	}
	value := make([]byte, 0, sumLen+len(data))
	value = binary.BigEndian.AppendUint32(value, checksum(key, data))
	return append(value, data...)
}

func checksum(key, data []byte) uint32 {
	return crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, data)
}

func unseal(key, value []byte) ([]byte, error) {
	if len(value) < sumLen {
		return nil, damagedAt(key, errShort)
	}
	data := value[sumLen:]
	if binary.BigEndian.Uint32(value) != checksum(key, data) {
		return nil, damagedAt(key, errors.New("checksum mismatch"))
	}
	return data, nil
}

// get returns the data of a key, or sink.ErrNotFound.
func get(txn *badger.Txn, key []byte) ([]byte, error) {
	item, err := txn.Get(key)
	if errors.Is(err, badger.ErrKeyNotFound) {
		return nil, sink.ErrNotFound
	}
	if err != nil {
		return nil, fmt.Errorf("read from the store: %w", err)
	}
	return dataOf(item)
}

func dataOf(item *badger.Item) ([]byte, error) {
	value, err := item.ValueCopy(nil)
	if err != nil {
		return nil, fmt.Errorf("read from the store: %w", err)
	}
	return unseal(item.Key(), value)
}

func accountPrefix(kind byte, account string) []byte {
	key := make([]byte, 0, 4+len(account)+extentLen)
	return append(binary.AppendUvarint(append(key, kind), uint64(len(account))), account...)
}

func claimKey(account, key string) []byte {
	return append(accountPrefix(prefixClaim, account), key...)
}

// refPrefix begins the keys of the messages with a client_ref.
func refPrefix(ref string) []byte { return hashed([]byte{prefixRef}, ref) }

func stateKey(id message.ID) []byte { return append([]byte{prefixState}, id[:]...) }

// namedPrefix begins the keys of what has a name in a channel, such as the provider's id.
func namedPrefix(kind byte, c message.Channel, name string) []byte {
	return hashed([]byte{kind, byte(c)}, name)
}

func hashed(key []byte, name string) []byte {
	h := fnv.New64a()
	h.Write([]byte(name))
	return h.Sum(key)
}

func timedKey(kind byte, at message.Instant, id message.ID) []byte {
	return append(binary.BigEndian.AppendUint64([]byte{kind}, uint64(max(at, 0))), id[:]...)
}

func keyID(key []byte) message.ID { return message.ID(key[len(key)-idLen:]) }

// looked reports whether messages with a status have an index. Duplicates have none: they may come
// by the thousand.
func looked(s message.Status) bool { return sink.IsFinalFailure(s) && s != message.Duplicate }

// usageKey has the number of an account's messages that were accepted on a day and have a status.
// They are counted when they are stored, and when their status changes. The numbers are kept when
// the messages are deleted.
func usageKey(u sink.UsageKey) []byte {
	days := uint32(u.Day.Unix() / daySeconds)
	key := binary.BigEndian.AppendUint32(accountPrefix(prefixUsage, u.Account), days)
	return append(key, byte(u.Channel), byte(u.Status))
}

type record struct {
	message.Record
	due     message.Instant // when its delivery is due; 0 means it is ready
	expires message.Instant // when its delivery expires
	moves   string          // its delivery's destination from the next change on; empty: the same
}

// waits reports whether the message still has to be sent, and so has a delivery.
func (r *record) waits() bool { return r.Destination != "" && r.Status.IsPending() }

// appendRecord appends a message as it stands in a block, without its id.
func appendRecord(dst []byte, r *record) []byte {
	dst = binary.AppendVarint(dst, int64(r.Seq))
	dst = binary.AppendVarint(dst, int64(r.ID.UnixMilli())-r.AcceptedAt().UnixMilli())
	dst = appendBytes(dst, appendStanding(make([]byte, 0, 96), r))
	m := r.WithoutEventContent()
	m.EndpointIDs = nil // they have their deliveries
	return m.AppendEncoded(dst)
}

func appendBytes[T string | []byte](dst []byte, b T) []byte {
	return append(binary.AppendVarint(dst, int64(len(b))), b...)
}

// appendStanding appends the part of a message that changes: its state, and its delivery if it has
// one.
func appendStanding(dst []byte, r *record) []byte {
	dst = appendBytes(dst, r.State.AppendEncoded(make([]byte, 0, 64)))
	if !r.waits() {
		return dst
	}
	dst = appendBytes(dst, r.Destination)
	dst = binary.AppendVarint(dst, int64(r.due))
	return binary.AppendVarint(dst, int64(r.expires))
}

// decodeRecord reads what appendRecord wrote. The record shares no memory with data.
func decodeRecord(id message.ID, data []byte) (r record, err error) {
	rest := decoder{rest: data}
	r.ID, r.Seq = id, uint64(rest.varint())
	if ahead := rest.varint(); ahead != 0 {
		// The wall clock had been set back, while ids must go on increasing.
		r.Accepted.Wall = int64(id.UnixMilli()) - ahead
	}
	err = decodeStanding(&r, rest.bytes())
	if err == nil {
		r.Message, err = message.Decode(rest.rest)
	}
	if err != nil {
		return record{}, fmt.Errorf("%w message %s: %w", badgerfile.ErrCorrupt, id, err)
	}
	return r, nil
}

func decodeStanding(r *record, data []byte) (err error) {
	rest := decoder{rest: data}
	if r.State, err = message.DecodeState(rest.bytes()); err != nil {
		return fmt.Errorf("state: %w", err)
	}
	r.Destination, r.due, r.expires = "", 0, message.Never
	if len(rest.rest) > 0 {
		r.Destination = string(rest.bytes())
		r.due, r.expires = message.Instant(rest.varint()), message.Instant(rest.varint())
	}
	if rest.short {
		return errShort
	}
	return nil
}

// decoder takes a value apart. When the value is too short, it sets short, and returns empty parts.
type decoder struct {
	rest  []byte
	short bool
}

func (d *decoder) varint() int64 {
	v, n := binary.Varint(d.rest)
	if n <= 0 {
		n, d.short = 0, true
	}
	d.rest = d.rest[n:]
	return v
}

func (d *decoder) bytes() []byte {
	n := d.varint()
	if n < 0 || n > int64(len(d.rest)) {
		n, d.short = 0, true
	}
	b := d.rest[:n]
	d.rest = d.rest[n:]
	return b
}

// A block has what one key says of several messages, or an index knows of them, in order of their
// ids.
//
//	prefix · last id · first id → items, packed (S2)
//	item: id (16) · length (4) · data
//
// Blocks may overlap, as messages of one time can be stored at different ones. But none reaches
// from one span of time into the next, so a message is found by looking at the blocks of its span
// that end with its id or later.
const (
	blockBytes = 32 << 10 // of a block, unless one message is larger: all of it is read for one
	blockItems = 256      // in it, at most
	spanBits   = 10       // of the milliseconds in an id: 1 s
	itemHead   = idLen + 4
	extentLen  = 2 * idLen
)

type item struct {
	id   message.ID
	data []byte
}

type extent [extentLen]byte // the end of a block's key

func newExtent(first, last message.ID) (e extent) {
	copy(e[:], last[:])
	copy(e[idLen:], first[:])
	return e
}

func extentOf(key []byte) extent { return extent(key[len(key)-extentLen:]) }

func (e extent) last() message.ID  { return message.ID(e[:idLen]) }
func (e extent) first() message.ID { return message.ID(e[idLen:]) }

func spanOf(id message.ID) uint64 { return id.UnixMilli() >> spanBits }

func appendItem(dst []byte, id message.ID, data []byte) []byte {
	dst = binary.BigEndian.AppendUint32(append(dst, id[:]...), uint32(len(data)))
	return append(dst, data...)
}

func readBlock(from *badger.Item) ([]item, error) {
	data, err := dataOf(from)
	if err != nil {
		return nil, err
	}
	return unpack(from.Key(), data)
}

func unpack(key, data []byte) ([]item, error) {
	rest, err := s2.Decode(nil, data)
	if err != nil {
		return nil, damagedAt(key, err)
	}
	all := make([]item, 0, 1+len(rest)/256)
	for len(rest) > 0 {
		if len(rest) < itemHead {
			return nil, damagedAt(key, errShort)
		}
		size := binary.BigEndian.Uint32(rest[idLen:])
		if uint64(size) > uint64(len(rest)-itemHead) {
			return nil, damagedAt(key, errShort)
		}
		end := itemHead + int(size)
		all = append(all, item{message.ID(rest[:idLen]), rest[itemHead:end:end]})
		rest = rest[end:]
	}
	return all, nil
}

// summaryDerived marks a message that was made for another one, in the byte of the channel.
const summaryDerived = 0x80

// summaryOf returns what an index knows of a message, so that a query reads hardly any others:
// hashes of its account, its recipient in small letters and its client_ref, and its channel.
func summaryOf(r *message.Record) []byte {
	s := make([]byte, 3*4+1)
	for i, text := range [...]string{r.Account, strings.ToLower(r.To), r.ClientRef} {
		binary.BigEndian.PutUint32(s[4*i:], crc32.Checksum([]byte(text), castagnoli))
	}
	s[12] = byte(r.Channel)
	if r.IsDerived() {
		s[12] |= summaryDerived
	}
	return s
}

// matcher returns whether a message with a certain summary can match the query.
func matcher(q *message.Query) func(s []byte) bool {
	want := summaryOf(&message.Record{Message: message.Message{
		Account: q.Account, To: q.To, ClientRef: q.ClientRef, Channel: q.Channel}})
	asked := [...]bool{q.Account != "", q.To != "" && !q.Copied, q.ClientRef != ""}
	return func(s []byte) bool {
		for i := range asked {
			if asked[i] && !bytes.Equal(s[4*i:4*i+4], want[4*i:4*i+4]) {
				return false
			}
		}
		derived, channel := s[12]&summaryDerived != 0, s[12]&^summaryDerived
		if q.Submitted && derived {
			return false
		}
		return q.Channel == 0 || channel == want[12]
	}
}

// Head says how far a store has got. Each transaction writes it. So the newest one tells which
// changes a directory has, and if the log has noted a later Position, some changes are gone.
type Head struct {
	Position uint64     // rises with each transaction
	Seq      uint64     // highest number of a message
	ID       message.ID // highest id
	Kept     int64      // Unix ms; retention has deleted no message that was accepted later
}

func (h *Head) encode() []byte {
	// There is no error, as all fields have a fixed size.
	data, _ := binary.Append([]byte{formatVersion}, binary.BigEndian, h)
	return data
}

// decodeHead returns an error if a version with another format has written the head.
func decodeHead(data []byte) (h Head, err error) {
	if len(data) == 0 || data[0] != formatVersion {
		found := data[:min(1, len(data))]
		return h, fmt.Errorf("format %x, this program knows %d", found, formatVersion)
	}
	_, err = binary.Decode(data[1:], binary.BigEndian, &h)
	return h, err
}
