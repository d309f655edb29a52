package table

import (
	"fmt"
	"iter"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/tidwall/btree"

	"forebay/raftstate/heapsize"
	"forebay/raftstate/rejection"
)

// EntryBytes is the charge for an entry's slot in a Map, without the data that the key and the
// value point to. It covers values up to the size of a slice header; store larger ones by pointer.
const EntryBytes = 256

// Map is a sorted map whose entries are charged to accounts. Its JSON encoding is an object.
//
// A Map shares its values with its clones, so a stored value must be replaced instead of modified.
// A Map is safe for concurrent readers as long as there is no writer.
type Map[K ~string, V any] struct {
	// sorted is copied on write, which makes Clone take constant time. byKey holds the same
	// entries, so that the lookups for each request also take constant time. A clone has no byKey.
	sorted *btree.Map[K, V]
	byKey  map[K]chargedValue[V]

	ledger  *Ledger // nil until ChargeTo is called
	ownerOf OwnerFunc[K, V]
}

type chargedValue[V any] struct {
	value V
	bytes int64
}

// OwnerFunc returns the account that pays for an entry. The account of a key must never change.
// indexBytes is the heap that the entry uses outside of the Map, in indexes of the Map's user.
type OwnerFunc[K ~string, V any] func(key K, value V) (account string, indexBytes int64)

// OwnerIsKey is the OwnerFunc for a Map whose keys are account IDs and that has no indexes.
func OwnerIsKey[K ~string, V any](key K, _ V) (account string, indexBytes int64) {
	return string(key), 0
}

// NewMap returns an empty Map. The Map charges and rejects nothing until ChargeTo is called.
func NewMap[K ~string, V any]() *Map[K, V] {
	return &Map[K, V]{sorted: new(btree.Map[K, V]), byKey: map[K]chargedValue[V]{}}
}

// ChargeTo charges the present and future entries of m to ledger. It must be called at most once.
func (m *Map[K, V]) ChargeTo(ledger *Ledger, ownerOf OwnerFunc[K, V]) {
	m.ledger, m.ownerOf = ledger, ownerOf
	for key, entry := range m.byKey {
		m.PutUnchecked(key, entry.value)
	}
}

// Len returns the number of entries.
func (m *Map[K, V]) Len() int { return m.sorted.Len() }

// Get returns the value for key, or the zero value if there is none.
func (m *Map[K, V]) Get(key K) V {
	if m.byKey == nil {
		value, _ := m.sorted.Get(key)
		return value
	}
	return m.byKey[key].value
}

// All returns the entries in key order. To change m during the iteration, iterate over a clone.
func (m *Map[K, V]) All() iter.Seq2[K, V] {
	m.countScan()
	return m.sorted.Scan
}

// Clone returns a read-only copy of m in constant time. The copy can be read while m changes. Clone
// may run concurrently with readers of m, but not with a writer or with another call of Clone.
func (m *Map[K, V]) Clone() *Map[K, V] {
	m.countScan()
	return &Map[K, V]{sorted: m.sorted.Copy()}
}

func (m *Map[K, V]) countScan() {
	if m.ledger != nil {
		m.ledger.scanCount.Add(1)
	}
}

// Put stores value under key. If that would exceed a limit, Put changes nothing and returns a
// rejection.Forbidden for the account's limit, or a rejection.ClusterFull for the cluster's limit.
func (m *Map[K, V]) Put(key K, value V) *rejection.Error { return m.put(key, value, checkLimits) }

// PutWithReserve is like Put, but may also use the reserve; see the package comment.
func (m *Map[K, V]) PutWithReserve(key K, value V) *rejection.Error {
	return m.put(key, value, checkLimitsWithReserve)
}

// PutUnchecked stores and charges value whatever the limits are. The caller must make sure that an
// account cannot use such writes to keep growing.
func (m *Map[K, V]) PutUnchecked(key K, value V) { _ = m.put(key, value, checkNothing) }

func (m *Map[K, V]) put(key K, value V, check limitCheck) *rejection.Error {
	entry := chargedValue[V]{value: value}
	if m.ledger != nil {
		account, indexBytes := m.ownerOf(key, value)
		entry.bytes = EntryBytes + heapsize.OfAllocation(len(key)) + heapsize.Of(value) + indexBytes
		growth := entry.bytes - m.byKey[key].bytes
		if err := m.ledger.checkGrowth(account, growth, check); err != nil {
			return err
		}
		m.ledger.add(account, growth)
	}
	m.byKey[key] = entry
	m.sorted.Set(key, value)
	return nil
}

// Delete removes the entry for key, if there is one, and refunds its charge.
func (m *Map[K, V]) Delete(key K) {
	entry, found := m.byKey[key]
	if !found {
		return
	}
	if m.ledger != nil {
		account, _ := m.ownerOf(key, entry.value)
		m.ledger.add(account, -entry.bytes)
	}
	delete(m.byKey, key)
	m.sorted.Delete(key)
}

// MarshalJSONTo implements json.MarshalerTo.
func (m *Map[K, V]) MarshalJSONTo(enc *jsontext.Encoder) error {
	if err := enc.WriteToken(jsontext.BeginObject); err != nil {
		return err
	}
	for key, value := range m.All() {
		if err := enc.WriteToken(jsontext.String(string(key))); err != nil {
			return err
		}
		if err := json.MarshalEncode(enc, value); err != nil {
			return err
		}
	}
	return enc.WriteToken(jsontext.EndObject)
}

// UnmarshalJSONFrom implements json.UnmarshalerFrom. It adds the decoded entries to m, which must
// come from NewMap. The entries are charged, but no limit applies.
func (m *Map[K, V]) UnmarshalJSONFrom(dec *jsontext.Decoder) error {
	var entries map[K]V
	if err := json.UnmarshalDecode(dec, &entries); err != nil {
		return fmt.Errorf("decode table: %w", err)
	}
	for key, value := range entries {
		m.PutUnchecked(key, value)
	}
	return nil
}
