package stop

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strings"
	"time"

	"forebay/wal/message"
)

// Match is what the journal says about a message.
type Match struct {
	// Cancellation covers the message, or is nil. An erasure wins, then a stop by ID, then the
	// newest cutoff.
	Cancellation *Stop
	// ListPosition is that of the last stop that names one of the recipients, or 0.
	ListPosition uint64
	// Open has the open STOPs of the recipient whose scope includes a live message, and that no START
	// and no removal by the message's account has lifted. It has only the last of each owner and provider.
	Open []*Stop
}

// Match finds the stops that concern r. Its cost does not depend on how many there are.
func (j *Journal) Match(r *message.Record) (m Match) {
	j.mu.RLock()
	defer j.mu.RUnlock()
	if j.stops.Len() == 0 {
		return m
	}

	m.Cancellation = cmp.Or(j.erased.match(r), j.matchErasedSubject(r), j.matchCutoff(r, true),
		j.canceled.match(r), j.matchCutoff(r, false))

	switch {
	case !r.Channel.UsesSuppressionList() || (j.byList[r.Account] == nil && j.byList[""] == nil):
	case r.Parts == nil && isNormalized(r.To): // saves an allocation
		j.matchRecipient(r, r.To, &m)
	default:
		for _, address := range r.NormalizedRecipients() {
			j.matchRecipient(r, address, &m)
		}
	}
	return m
}

// isNormalized reports whether an address has only characters that no normalization changes.
func isNormalized(address string) bool {
	return strings.Trim(address, "abcdefghijklmnopqrstuvwxyz0123456789+-.@_") == ""
}

func (x *idIndexes) match(r *message.Record) *Stop {
	if len(x.byID) == 0 {
		return nil
	}
	_, first := r.PairedIDs()
	for _, account := range [...]string{r.Account, ""} {
		for _, id := range [...]message.ID{r.ID, first, r.EventID} {
			if id.IsZero() {
				continue
			}
			if s := x.byID.last(idKey{account, id}); s != nil {
				return s
			}
		}
		if s := x.matchCopy(account, r); s != nil {
			return s
		}
	}
	return nil
}

// matchErasedSubject returns the erasure of the message that a callback is about. A failover can bring
// that message back, and each change of its status then makes a callback that no stop names.
func (j *Journal) matchErasedSubject(r *message.Record) *Stop {
	if !r.IsCallback || (len(j.erased.byID) == 0 && j.cutoffsByAccount[r.Account] == nil) {
		return nil
	}
	id, err := message.ParseID(r.ClientRef)
	if err != nil {
		return nil
	}
	subject := message.Record{ID: id, Message: message.Message{Account: r.Account, Test: r.Test}}
	return cmp.Or(j.erased.match(&subject), j.matchCutoff(&subject, true))
}

func (x *idIndexes) matchCopy(account string, r *message.Record) *Stop {
	if r.IdempotencyKey == "" || x.copiesByAccount[account] == nil {
		return nil
	}
	hash := hashKey(&r.Message)
	list := x.byKeyHash[textKey{account, string(hash[:])}]

	// Only the nearest ID on either side can be within the window.
	i, _ := slices.BinarySearchFunc(list, r.ID.UnixMilli(),
		func(s *Stop, millis uint64) int { return cmp.Compare(s.IDs[0].UnixMilli(), millis) })
	for _, s := range list[max(i-1, 0):min(i+1, len(list))] {
		if s.IDs[0].Time().Sub(r.ID.Time()).Abs() < s.Copies.Window {
			return s
		}
	}
	return nil
}

// HashKey returns a hash of m's account, idempotency key and fingerprint.
func HashKey(m *message.Message) string {
	hash := hashKey(m)
	return string(hash[:])
}

func hashKey(m *message.Message) (text [32]byte) {
	input := append(make([]byte, 0, 512), m.Fingerprint[:]...)
	input = append(append(input, m.Account...), 0)
	sum := sha256.Sum256(append(input, m.IdempotencyKey...))
	hex.Encode(text[:], sum[:len(text)/2])
	return text
}

func (j *Journal) matchCutoff(r *message.Record, erases bool) (newest *Stop) {
	if (r.IsCallback && !erases) || j.cutoffsByAccount[r.Account] == nil {
		return nil
	}
	refs := []string{"", cmp.Or(r.ClientRef, r.EventClientRef)}
	if erases || refs[1] == "" {
		refs = refs[:1]
	}
	for _, ref := range refs {
		for _, mode := range allModes {
			if !mode.Includes(&r.Message) {
				continue
			}
			s := j.cutoffs.last(cutoffKey{Campaign{r.Account, ref}, mode, erases})
			if s != nil && s.IsAfter(r.ID) && (newest == nil || s.Position > newest.Position) {
				newest = s
			}
		}
	}
	return newest
}

func (j *Journal) matchRecipient(r *message.Record, address string, m *Match) {
	for _, owner := range [...]string{r.Account, ""} {
		last := j.byRecipient.last(textKey{owner, address})
		if last == nil {
			continue
		}
		m.ListPosition = max(m.ListPosition, last.Position)
		if r.Test {
			continue
		}
		for _, provider := range j.openProviders[textKey{owner, address}] {
			open := j.lastKeyword(owner, Sender{Provider: provider, PhoneNumber: address}, false)
			if (open.Open.IsOnWhatsApp() || r.IsSMS()) && !j.isLiftedFor(r.Account, open) {
				m.Open = append(m.Open, open)
			}
		}
	}
}

// isLiftedFor reports whether an open STOP no longer applies to an account.
func (j *Journal) isLiftedFor(account string, open *Stop) bool {
	if open.IsLate && j.isLiftedSince(open.Open.entryFor(account), open.At) {
		return true
	}
	for _, owner := range [...]string{account, ""} {
		// As in a store, a START does not lift a STOP that arrived in a later second.
		start := j.lastKeyword(owner, *open.Open, true)
		if start != nil && start.Position > open.Position && !start.At.Before(open.At.Truncate(time.Second)) {
			return true
		}
	}
	for _, removal := range j.lastRemovals(open.Open.entryFor(account)) {
		if removal != nil && removal.Position > open.Position {
			return true
		}
	}
	return false
}
