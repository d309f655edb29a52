package postgres

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/wal/message"
)

// Claim is the message that has an idempotency key. Its ID is zero if none has.
type Claim struct {
	ID          message.ID
	Fingerprint message.Fingerprint
}

func (c *Claim) targets() []any {
	return []any{(*zeronull.UUID)(&c.ID), (*zeronull.UUID)(&c.Fingerprint)}
}

const claimedSQL = `/* find_claims */ SELECT id, fingerprint
	FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS wanted (account, key, n)
	LEFT JOIN claims c ON c.account = wanted.account AND c.key = wanted.key AND accepted_at > $3 ORDER BY n`

// Claimed returns which messages have the idempotency keys of accounts: another node may have
// accepted them.
func (s *Store) Claimed(ctx context.Context, accounts, keys []string) ([]Claim, error) {
	return ask(ctx, s.database, "find_claims", func(row pgx.CollectableRow) (c Claim, err error) {
		err = row.Scan(c.targets()...)
		return c, err
	}, claimedSQL, accounts, keys, time.Now().Add(-s.Tuning().IdempotencyTTL))
}

// claimSQL claims idempotency keys, and returns who has each of them now. A claim is taken over if
// it is as old as the TTL, by the times at which the messages were accepted. Otherwise its row is
// written again as it is: so it is returned, and locked until the end. The keys are in order, so
// that two transactions lock them in the same order.
const claimSQL = `/* claim_keys */ INSERT INTO claims AS existing (account, key, id, fingerprint, accepted_at, expires_at)
	SELECT account, key, id, fingerprint, accepted_at, greatest(accepted_at, now()) + $6::interval FROM (
		SELECT unnest($1::text[]) AS account, unnest($2::text[]) AS key, unnest($3::uuid[]) AS id,
			unnest($4::uuid[]) AS fingerprint, unnest($5::timestamptz[]) AS accepted_at) new
	ORDER BY account, key
	ON CONFLICT (account, key) DO UPDATE SET (id, fingerprint, accepted_at, expires_at) = (
		SELECT excluded.id, excluded.fingerprint, excluded.accepted_at, excluded.expires_at
			WHERE excluded.accepted_at >= existing.accepted_at + $6::interval
		UNION ALL SELECT existing.id, existing.fingerprint, existing.accepted_at, existing.expires_at LIMIT 1)
	RETURNING account, key, id, fingerprint`

var claimColumns = columnsOf("account", "idempotency_key", "id", "fingerprint", "accepted_at")

type claimKey struct{ account, key string }

// claimKeys claims the idempotency keys of entries. An entry whose key another message has becomes
// its duplicate.
func (s *Store) claimKeys(ctx context.Context, conn *pgx.Conn, entries []*entry) error {
	ttl := s.Tuning().IdempotencyTTL
	for len(entries) > 0 { // of entries with the same key, one after the other
		turn := make(map[claimKey]*entry)
		var claims []row
		var later []*entry
		for _, e := range entries {
			k := claimKey{e.Account, e.IdempotencyKey}
			switch {
			case k.key == "":
			case turn[k] != nil:
				later = append(later, e)
			default:
				turn[k] = e
				claims = append(claims, e.row)
			}
		}
		if len(claims) == 0 {
			return nil
		}
		rows, _ := conn.Query(ctx, claimSQL, append(arrays(claimColumns, claims), ttl)...) // ForEachRow returns the error
		var k claimKey
		var holder Claim
		_, err := pgx.ForEachRow(rows, append([]any{&k.account, &k.key}, holder.targets()...), func() error {
			if e := turn[k]; e != nil && e.ID != holder.ID && e.AcceptedAt().Sub(holder.ID.Time()).Abs() < ttl {
				e.MarkDuplicate(holder.ID, holder.Fingerprint == e.Fingerprint)
			}
			return nil
		})
		if err != nil {
			return err
		}
		entries = later
	}
	return nil
}
