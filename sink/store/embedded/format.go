package embedded

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"hash/fnv"
	"slices"
	"strings"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/klauspost/compress/s2"

	"forebay/sink"
	"forebay/wal/badgerfile"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// The first byte of a Badger key identifies the kind of key. The package comment gives the layout
// of each kind.
const (
	// The values under the prefixes 'm', 'a', 'f' and 'r' are encoded as blocks, which are lists of
	// messages or of message summaries.
	keyPrefixMessage          = 'm'
	prefixAccountIndex        = 'a'
	keyPrefixStatusIndex      = 'f'
	keyPrefixClientRef        = 'r'
	keyPrefixMessageState     = 'n'
	keyPrefixIdempotencyKey   = 'c'
	keyPrefixProviderID       = 'p'
	keyPrefixReadyDelivery    = 'q'
	keyPrefixDeferredDelivery = 't'
	keyPrefixDeliveryExpiry   = 'o'
	keyPrefixAwaitingReport   = 'w'
	keyPrefixUnmatchedReport  = 'e'
	keyPrefixUsage            = 'u'
	keyPrefixContentExpiry    = 'l'
	keyPrefixSuppression      = 's'
	keyPrefixRecipientIndex   = 'b'
	keyPrefixResendIndex      = 'g'
	keyPrefixPadding          = 'z'
	// The indexes 'F' and 'R' have the same entries as 'f' and 'r', but grouped by account.
	keyPrefixAccountStatus    = 'F'
	keyPrefixAccountClientRef = 'R'

	keyPrefixDeferredBySubqueue = 'd'

	// From format version 3 on, the indexes 'T' and 'O' replace 't' and 'o'; see record.isGrouped.
	keyPrefixDeferredByGroup = 'T'
	keyPrefixExpiryByGroup   = 'O'

	// The indexes 'h' and 'k' lack the data that was stored at format version 1.
	keyPrefixSenderIndex = 'h'
	keyPrefixStopIndex   = 'k'

	keyPrefixOptIn = 'K' // from format version 3 on
)

// formatVersion is the format version that introduced the store's newest encoding of keys and
// values, which doc.go describes. It is the first byte of the Checkpoint.
//
// A new field of a message or of its state does not count as a new encoding, and neither does a
// new kind of key.
//
// To change an encoding, follow the rules in package compat. Keep writing the old encoding and the
// old tag until the node runs at the new version. Old values stay until retention deletes them,
// which may be never, so give the new encoding a new key prefix, and keep reading the old one.
const formatVersion = compat.V1

// readableFormats holds the tags that this release can read. The range can begin before
// compat.Supported, because finalizing an upgrade does not rewrite the store.
var readableFormats = compat.Range{Oldest: compat.V1, Newest: formatVersion}

const (
	idLen         = len(message.ID{})
	checksumLen   = 4 // CRC-32C
	secondsPerDay = 24 * 60 * 60
)

var (
	checkpointKey     = []byte(badgerfile.CheckpointKey)
	deliveryPausedKey = []byte("xpaused")
	releasedKey       = []byte("xreleased")
	castagnoli        = crc32.MakeTable(crc32.Castagnoli)
	errTruncated      = errors.New("too short")
)

func isCorrupt(err error) bool { return errors.Is(err, badgerfile.ErrCorrupt) }

// corruptValueError returns an error that wraps badgerfile.ErrCorrupt and says which data is stored
// under key.
func corruptValueError(key []byte, err error) error {
	valueDescription := fmt.Sprintf("value of %q", key)
	switch key[0] {
	case keyPrefixMessage, prefixAccountIndex, keyPrefixStatusIndex, keyPrefixClientRef,
		keyPrefixAccountStatus, keyPrefixAccountClientRef:
		ids := idRangeFromKey(key)
		valueDescription = fmt.Sprintf("block of messages %s to %s", ids.firstID(), ids.lastID())
	case keyPrefixMessageState:
		valueDescription = "state of message " + idFromKey(key).String()
	case keyPrefixIdempotencyKey:
		valueDescription = fmt.Sprintf("idempotency claim %q", key)
	case keyPrefixUsage:
		valueDescription = fmt.Sprintf("usage count %q", key)
	}
	return fmt.Errorf("%w %s: %w", badgerfile.ErrCorrupt, valueDescription, err)
}

// addChecksum returns the value to store under key: a checksum followed by data. The checksum
// covers both key and data, so that a reader can detect a value that is stored under the wrong key.
// If data is nil, addChecksum returns nil.
func addChecksum(key, data []byte) []byte {
	if data == nil {
		return nil
	}
	value := make([]byte, 0, checksumLen+len(data))
	value = binary.BigEndian.AppendUint32(value, checksum(key, data))
	return append(value, data...)
}

func checksum(key, data []byte) uint32 {
	return crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, data)
}

func verifyChecksum(key, value []byte) ([]byte, error) {
	if len(value) < checksumLen {
		return nil, corruptValueError(key, errTruncated)
	}
	data := value[checksumLen:]
	if binary.BigEndian.Uint32(value) != checksum(key, data) {
		return nil, corruptValueError(key, errors.New("checksum mismatch"))
	}
	return data, nil
}

// getVerifiedValue returns the value stored under key, after verifying its integrity. It returns
// sink.ErrNotFound if the key does not exist.
func getVerifiedValue(txn *badger.Txn, key []byte) ([]byte, error) {
	item, err := txn.Get(key)
	if errors.Is(err, badger.ErrKeyNotFound) {
		return nil, sink.ErrNotFound
	}
	if err != nil {
		return nil, fmt.Errorf("read from the store: %w", err)
	}
	return verifiedItemData(item)
}

func verifiedItemData(item *badger.Item) ([]byte, error) {
	value, err := item.ValueCopy(nil)
	if err != nil {
		return nil, fmt.Errorf("read from the store: %w", err)
	}
	return verifyChecksum(item.Key(), value)
}

func accountIndexKeyPrefix(kind byte, account string) []byte {
	key := make([]byte, 0, 4+len(account)+idRangeLen)
	return append(binary.AppendUvarint(append(key, kind), uint64(len(account))), account...)
}

func idempotencyIndexKey(account, key string) []byte {
	return append(accountIndexKeyPrefix(keyPrefixIdempotencyKey, account), key...)
}

// clientRefIndexKeyPrefix returns the key prefix of the index entries for a client_ref.
func clientRefIndexKeyPrefix(ref string) []byte {
	return appendNameHash([]byte{keyPrefixClientRef}, ref)
}

// accountClientRefKeyPrefix is like clientRefIndexKeyPrefix, for the entries of one account.
func accountClientRefKeyPrefix(account, ref string) []byte {
	return appendNameHash(accountIndexKeyPrefix(keyPrefixAccountClientRef, account), ref)
}

// accountStatusKeyPrefix returns the key prefix of the index entries for an account's messages with
// a status for which isIndexedStatus is true.
func accountStatusKeyPrefix(account string, s message.Status) []byte {
	return append(accountIndexKeyPrefix(keyPrefixAccountStatus, account), byte(s))
}

// resendGroupKeyPrefix returns the key prefix of the index entries for the resends in a group.
func resendGroupKeyPrefix(g message.ResendGroup) []byte {
	return appendNameHash(append([]byte{keyPrefixResendIndex}, g.OriginalID[:]...), g.To)
}

func messageStateKey(id message.ID) []byte {
	return append([]byte{keyPrefixMessageState}, id[:]...)
}

// keyPrefixWithNameHash returns the key prefix for a name within a channel, such as a provider ID.
func keyPrefixWithNameHash(keyKind byte, c message.Channel, name string) []byte {
	return appendNameHash([]byte{keyKind, byte(c)}, name)
}

func appendNameHash(key []byte, name string) []byte {
	h := fnv.New64a()
	h.Write([]byte(name))
	return h.Sum(key)
}

func timeIndexKey(kind byte, at message.NodeInstant, id message.ID) []byte {
	return appendPosition([]byte{kind}, at, id)
}

func appendPosition(prefix []byte, at message.NodeInstant, id message.ID) []byte {
	return append(binary.BigEndian.AppendUint64(prefix, uint64(max(at, 0))), id[:]...)
}

func idFromKey(key []byte) message.ID { return message.ID(key[len(key)-idLen:]) }

// isIndexedStatus reports whether messages with status s are in the status index. The index covers
// every final status that means failure, except Duplicate. Duplicates are left out because
// thousands of them may arrive at once, and each would need its own index key. The index also
// covers the pending statuses, except Queued, which nearly every message has for a moment.
func isIndexedStatus(s message.Status) bool {
	return (sink.IsFinalFailure(s) && s != message.Duplicate) ||
		(s.IsPending() && s != message.Queued)
}

// usageKey returns the Badger key of a usage counter. A counter holds the number of an account's
// messages that have the same day of acceptance, channel and status. The counter is updated on
// insert and on every status change, and is kept after the messages are deleted.
func usageKey(u sink.UsageKey) []byte {
	daysSinceEpoch := uint32(u.Day.Unix() / secondsPerDay)
	key := accountIndexKeyPrefix(keyPrefixUsage, u.Account)
	key = binary.BigEndian.AppendUint32(key, daysSinceEpoch)
	return append(key, byte(u.Channel), byte(u.Status))
}

func decodeUsageKey(key []byte) sink.UsageKey {
	account, rest := cutAccount(key)
	return sink.UsageKey{
		Account: account,
		Day:     time.Unix(int64(binary.BigEndian.Uint32(rest))*secondsPerDay, 0).UTC(),
		Channel: message.Channel(rest[4]),
		Status:  message.Status(rest[5]),
	}
}

// record is a message together with the data that the delivery queue uses to schedule the message.
type record struct {
	message.Record
	dueAt     message.NodeInstant // when the next attempt is due; 0 if it can be made now
	expiresAt message.NodeInstant // when the message expires if it is still unsent
	// isGrouped means that dueAt and expiresAt are in the indexes of format version 3. A delivery
	// from before the upgrade moves there at its next change.
	isGrouped bool
	// newDestination, if not empty, replaces Destination the next time that writer.setState is
	// called for this record.
	newDestination string
}

// needsDelivery reports whether the message still has to be sent, and so has an entry in the
// delivery queue.
func (r *record) needsDelivery() bool { return r.Destination != "" && r.Status.IsPending() }

// appendRecord encodes r in the format used inside a block, and appends the encoding to dst. The
// encoding does not include the message's ID.
func appendRecord(dst []byte, r *record) []byte {
	dst = binary.AppendVarint(dst, int64(r.Seq))
	dst = binary.AppendVarint(dst, int64(r.ID.UnixMilli())-r.AcceptedAt().UnixMilli())
	dst = insertLength(appendMutableState(dst, r), len(dst))
	m := r.WithoutEventContent()
	// An event's EndpointIDs need not be stored. The store holds a separate message for each of the
	// event's endpoints, so the list would be redundant. So would the fallback.
	m.EndpointIDs, m.Fallback = nil, nil
	return m.AppendEncoded(dst)
}

// insertLength turns buf[start:] into a field for decoder.readBytes, by inserting the field's
// length in front of it.
func insertLength(buf []byte, start int) []byte {
	var length [binary.MaxVarintLen64]byte
	return slices.Insert(buf, start, binary.AppendVarint(length[:0], int64(len(buf)-start))...)
}

// appendMutableState appends the mutable part of a message to dst. That part is the message's
// state. For a message that still has to be sent, it also includes the destination, due time and
// expiry time.
func appendMutableState(dst []byte, r *record) []byte {
	dst = insertLength(r.State.AppendEncoded(dst), len(dst))
	if !r.needsDelivery() {
		return dst
	}
	dst = insertLength(append(dst, r.Destination...), len(dst))
	dst = binary.AppendVarint(dst, int64(r.dueAt))
	dst = binary.AppendVarint(dst, int64(r.expiresAt))
	if r.isGrouped {
		dst = binary.AppendVarint(dst, 1)
	}
	return dst
}

// decodeEnvelope decodes the output of appendRecord, except for the content. The record does not
// alias data.
func decodeEnvelope(id message.ID, data []byte) (record, error) {
	r, encodedMessage, err := decodeRecordHeader(id, data)
	if err == nil {
		err = r.DecodeEnvelope(encodedMessage)
	}
	if err != nil {
		return record{}, corruptMessageError(id, err)
	}
	return r, nil
}

func corruptMessageError(id message.ID, err error) error {
	return fmt.Errorf("%w message %s: %w", badgerfile.ErrCorrupt, id, err)
}

// decodeRecordHeader decodes what precedes the message in the output of appendRecord.
func decodeRecordHeader(id message.ID, data []byte) (r record, encodedMessage []byte, err error) {
	dec := decoder{unreadBytes: data}
	r.ID, r.Seq = id, uint64(dec.readVarint())
	if clockOffset := dec.readVarint(); clockOffset != 0 {
		// The acceptance time differs from the timestamp in the message ID. This happens after the
		// wall clock was set back: the acceptance time follows the clock, but IDs must keep
		// increasing.
		r.AcceptanceTime.Wall = int64(id.UnixMilli()) - clockOffset
	}
	err = decodeMutableState(&r, dec.readBytes())
	return r, dec.unreadBytes, err
}

func decodeMutableState(r *record, data []byte) (err error) {
	dec := decoder{unreadBytes: data}
	if r.State, err = message.DecodeState(dec.readBytes()); err != nil {
		return fmt.Errorf("state: %w", err)
	}
	r.Destination, r.dueAt, r.expiresAt = "", 0, message.MaxNodeInstant
	if len(dec.unreadBytes) > 0 {
		r.Destination = string(dec.readBytes())
		r.dueAt = message.NodeInstant(dec.readVarint())
		r.expiresAt = message.NodeInstant(dec.readVarint())
	}
	r.isGrouped = len(dec.unreadBytes) > 0 && dec.readVarint() == 1
	if dec.truncated {
		return errTruncated
	}
	return nil
}

// decoder reads fields from a value. If the value is too short, the decoder sets truncated and
// returns zero values.
type decoder struct {
	unreadBytes []byte
	truncated   bool
}

func (d *decoder) readVarint() int64 {
	v, n := binary.Varint(d.unreadBytes)
	if n <= 0 {
		n, d.truncated = 0, true
	}
	d.unreadBytes = d.unreadBytes[n:]
	return v
}

func (d *decoder) readBytes() []byte {
	n := d.readVarint()
	if n < 0 || n > int64(len(d.unreadBytes)) {
		n, d.truncated = 0, true
	}
	b := d.unreadBytes[:n]
	d.unreadBytes = d.unreadBytes[n:]
	return b
}

// A block stores several messages, or their index entries, under one key and in ID order.
//
//	prefix · last ID · first ID → items, compressed with S2
//	item: ID (16 bytes) · length (4 bytes) · data
//
// The ID ranges of blocks may overlap, because messages that were accepted at the same time can be
// inserted at different times. However, all IDs in a block fall into the same time bucket of about
// one second. A lookup therefore starts at the first block whose last ID is at least the wanted ID,
// and can stop at the end of that ID's time bucket.
const (
	// maxBlockBytes limits the size of a block, because every lookup decodes a whole block. A
	// message larger than this limit gets its own block.
	maxBlockBytes       = 32 << 10
	maxMessagesPerBlock = 256
	timeBucketBits      = 10 // a time bucket spans 2^10 ms, about 1 s
	blockItemHeaderLen  = idLen + 4
	idRangeLen          = 2 * idLen
)

type blockEntry struct {
	id         message.ID
	recordData []byte
}

// The suffix of a block's key: the block's last message ID, followed by its first message ID.
type idRange [idRangeLen]byte

func newIDRange(first, last message.ID) (r idRange) {
	copy(r[:], last[:])
	copy(r[idLen:], first[:])
	return r
}

func idRangeFromKey(key []byte) idRange { return idRange(key[len(key)-idRangeLen:]) }

func (r idRange) lastID() message.ID  { return message.ID(r[:idLen]) }
func (r idRange) firstID() message.ID { return message.ID(r[idLen:]) }

func timeBucketOf(id message.ID) uint64 { return id.UnixMilli() >> timeBucketBits }

func appendBlockEntry(dst []byte, id message.ID, data []byte) []byte {
	dst = binary.BigEndian.AppendUint32(append(dst, id[:]...), uint32(len(data)))
	return append(dst, data...)
}

func readBlock(item *badger.Item) ([]blockEntry, error) {
	data, err := verifiedItemData(item)
	if err != nil {
		return nil, err
	}
	return decodeBlock(item.Key(), data)
}

func verifyAndDecodeBlock(key, value []byte) ([]blockEntry, error) {
	data, err := verifyChecksum(key, value)
	if err != nil {
		return nil, err
	}
	return decodeBlock(key, data)
}

func decodeBlock(key, data []byte) ([]blockEntry, error) {
	rest, err := s2.Decode(nil, data)
	if err != nil {
		return nil, corruptValueError(key, err)
	}
	items := make([]blockEntry, 0, 1+len(rest)/256)
	for len(rest) > 0 {
		if len(rest) < blockItemHeaderLen {
			return nil, corruptValueError(key, errTruncated)
		}
		size := binary.BigEndian.Uint32(rest[idLen:])
		if uint64(size) > uint64(len(rest)-blockItemHeaderLen) {
			return nil, corruptValueError(key, errTruncated)
		}
		end := blockItemHeaderLen + int(size)
		items = append(items,
			blockEntry{message.ID(rest[:idLen]), rest[blockItemHeaderLen:end:end]})
		rest = rest[end:]
	}
	return items, nil
}

// derivedMessageFlag is set in the channel byte of an index entry (see encodeIndexEntryData) if
// Forebay generated the message itself; see message.Message.IsAutoGenerated.
const derivedMessageFlag = 0x80

// anyRecipientHash replaces the recipient's hash in the index entry of an email with several To
// addresses. Every search by recipient reads such an email.
const anyRecipientHash = "\xff\xff\xff\xff"

// encodeIndexEntryData returns the data of a message's index entry. The data consists of three
// hashes (of the account, of the lowercase recipient and of the client_ref), followed by the
// channel. With this summary, a query can skip most non-matching messages without reading them.
func encodeIndexEntryData(r *message.Record) (s [3*4 + 1]byte) {
	for i, text := range [...]string{r.Account, strings.ToLower(r.To), r.ClientRef} {
		binary.BigEndian.PutUint32(s[4*i:], crc32.Checksum([]byte(text), castagnoli))
	}
	if len(r.ToAddresses()) > 1 {
		copy(s[4:], anyRecipientHash)
	}
	s[12] = byte(r.Channel)
	if r.IsAutoGenerated() {
		s[12] |= derivedMessageFlag
	}
	return s
}

// appendSummaryEntry appends r's entry to a block of an index.
func appendSummaryEntry(dst []byte, r *message.Record) []byte {
	data := encodeIndexEntryData(r)
	return appendBlockEntry(dst, r.ID, data[:])
}

// indexEntryFilter returns a filter for index entries (see encodeIndexEntryData). The filter
// returns false if the entry's message cannot match q. Because the filter compares hashes, it may
// also return true for a message that does not match.
func indexEntryFilter(q *message.Query) func(s []byte) bool {
	want := encodeIndexEntryData(&message.Record{Message: message.Message{
		Account: q.Account, To: q.To, ClientRef: q.ClientRef, Channel: q.Channel}})
	isFieldFiltered := [...]bool{q.Account != "", q.To != "" && !q.MatchCCAndBCC, q.ClientRef != ""}
	return func(s []byte) bool {
		for i := range isFieldFiltered {
			hash := s[4*i : 4*i+4]
			mayMatch := bytes.Equal(hash, want[4*i:4*i+4]) || string(hash) == anyRecipientHash
			if isFieldFiltered[i] && !mayMatch {
				return false
			}
		}
		isDerivedMessage, channel := s[12]&derivedMessageFlag != 0, s[12]&^derivedMessageFlag
		if q.Submitted && isDerivedMessage {
			return false
		}
		return q.Channel == 0 || channel == want[12]
	}
}

// Checkpoint records the progress of a store. Every transaction writes a checkpoint, so the newest
// checkpoint shows which changes the store's directory contains. The WAL also records the store's
// Position. If the WAL's value is higher than the Position in the newest checkpoint, the store has
// lost changes.
type Checkpoint struct {
	Position        uint64     // incremented by every transaction
	Seq             uint64     // the highest sequence number stored
	ID              message.ID // the highest message ID stored
	RetentionCutoff int64      // Unix ms; retention has deleted no message accepted after this time
	// DeletedBytes estimates the size of the data that retention and erasure have deleted since the
	// last full compaction; see Store.reclaimDiskSpace.
	DeletedBytes int64
}

func (c *Checkpoint) encode() []byte {
	// Append cannot fail, because all fields have a fixed size.
	data, _ := binary.Append([]byte{formatVersion}, binary.BigEndian, c)
	return data
}

// decodeCheckpoint decodes a checkpoint. The error wraps compat.ErrIncompatible if this release
// cannot read the store.
func decodeCheckpoint(data []byte) (cp Checkpoint, err error) {
	if len(data) == 0 {
		return cp, corruptValueError(checkpointKey, errTruncated)
	}
	if err := readableFormats.Check("the store", compat.Version(data[0])); err != nil {
		return cp, err
	}
	_, err = binary.Decode(data[1:], binary.BigEndian, &cp)
	return cp, err
}
