package postgres

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/wal/message"
)

// IdempotencyClaim identifies the message that holds an idempotency key. ID is zero if the key is
// unclaimed.
type IdempotencyClaim struct {
	ID          message.ID
	Fingerprint message.Fingerprint
}

func (c *IdempotencyClaim) scanTargets() []any {
	return []any{(*zeronull.UUID)(&c.ID), (*zeronull.UUID)(&c.Fingerprint)}
}

// HasIdempotencyKeys reports whether the database has any idempotency key, even an expired one.
func (s *Store) HasIdempotencyKeys(ctx context.Context) (found bool, err error) {
	const query = `SELECT max(expires_at) IS NOT NULL FROM claims`
	err = s.queryRowInTx(ctx, "find_claims", query, nil, &found)
	return found, err
}

const lookupIdempotencyClaimsSQL = `/* find_claims */ SELECT id, fingerprint
	FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS wanted (account, key, n)
	LEFT JOIN LATERAL (SELECT id, fingerprint FROM claims c
		WHERE c.account = wanted.account AND c.key = wanted.key AND accepted_at > $3 LIMIT 1) claim ON true
	ORDER BY n`

// LookupIdempotencyKeys returns one claim for each pair (accounts[i], keys[i]). The claim
// identifies the message that holds the idempotency key, whichever node accepted that message. The
// claim is zero if the key is unused or has expired.
func (s *Store) LookupIdempotencyKeys(ctx context.Context, accounts, keys []string) ([]IdempotencyClaim, error) {
	return queryInTx(ctx, s.database, "find_claims", func(row pgx.CollectableRow) (c IdempotencyClaim, err error) {
		err = row.Scan(c.scanTargets()...)
		return c, err
	}, lookupIdempotencyClaimsSQL, accounts, keys, time.Now().Add(-s.Settings().IdempotencyTTL))
}

// claimIdempotencyKeysSQL records idempotency keys in the claims table. It returns the keys that
// other messages hold afterward, which are usually none, together with those messages.
//
// A new message takes over an existing key only if the new message was accepted at least
// IdempotencyTTL later than the key's current holder. Otherwise the statement updates the existing
// row with its own values. That update makes PostgreSQL return the row and lock it until the
// transaction ends.
//
// The keys are sorted so that concurrent transactions lock them in the same order.
const claimIdempotencyKeysSQL = `/* claim_keys */ WITH claimed AS (` +
	`INSERT INTO claims AS existing (account, key, id, fingerprint, accepted_at, expires_at)
	SELECT account, key, id, fingerprint, accepted_at, greatest(accepted_at, now()) + $6::interval FROM (
		SELECT unnest($1::text[]) AS account, unnest($2::text[]) AS key, unnest($3::uuid[]) AS id,
			unnest($4::uuid[]) AS fingerprint, unnest($5::timestamptz[]) AS accepted_at) new
	ORDER BY account, key
	ON CONFLICT (account, key) DO UPDATE SET (id, fingerprint, accepted_at, expires_at) = (
		SELECT excluded.id, excluded.fingerprint, excluded.accepted_at, excluded.expires_at
			WHERE excluded.accepted_at >= existing.accepted_at + $6::interval
		UNION ALL SELECT existing.id, existing.fingerprint, existing.accepted_at, existing.expires_at LIMIT 1)
	RETURNING account, key, id, fingerprint)
	SELECT * FROM claimed WHERE id NOT IN (SELECT unnest($3::uuid[]))`

var idempotencyClaimColumns = columnsByName("account", "idempotency_key", "id", "fingerprint", "accepted_at")

type idempotencyClaimKey struct{ account, idempotencyKey string }

// claimIdempotencyKeys claims the idempotency keys of entries. An entry whose key is held by
// another message is marked as a duplicate of that message.
func (s *Store) claimIdempotencyKeys(ctx context.Context, conn *pgx.Conn, entries []*messageToInsert) error {
	ttl := s.Settings().IdempotencyTTL
	// One upsert statement cannot change the same row twice. Each loop iteration therefore handles
	// at most one entry per idempotency key.
	for len(entries) > 0 {
		roundEntriesByKey := make(map[idempotencyClaimKey]*messageToInsert)
		var claimRows []*messageRow
		var deferredEntries []*messageToInsert
		for _, e := range entries {
			k := idempotencyClaimKey{e.Account, e.IdempotencyKey}
			switch {
			case k.idempotencyKey == "":
			case roundEntriesByKey[k] != nil:
				deferredEntries = append(deferredEntries, e)
			default:
				roundEntriesByKey[k] = e
				claimRows = append(claimRows, &e.messageRow)
			}
		}
		if len(claimRows) == 0 {
			return nil
		}
		// The error from Query can be ignored here, because ForEachRow below returns it.
		rows, _ := conn.Query(ctx, claimIdempotencyKeysSQL,
			append(columnArrays(idempotencyClaimColumns, claimRows), ttl)...)
		var k idempotencyClaimKey
		var claim IdempotencyClaim
		_, err := pgx.ForEachRow(rows, append([]any{&k.account, &k.idempotencyKey}, claim.scanTargets()...),
			func() error {
				if e := roundEntriesByKey[k]; e != nil && e.AcceptedAt().Sub(claim.ID.Time()).Abs() < ttl {
					e.MarkDuplicate(claim.ID, claim.Fingerprint == e.Fingerprint)
				}
				return nil
			})
		if err != nil {
			return err
		}
		entries = deferredEntries
	}
	return nil
}
