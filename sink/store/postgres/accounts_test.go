package postgres

import (
	"context"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// The conformance suite cannot see these statements, or sees them only behind a second check.
func TestStatementsFindNoRowsOfOtherAccounts(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) { c.Node, c.Format = 7, sinktest.NewestFormat() })
		f.searchTimeout = -1 // a search ends after its first step

		emails := f.gen.records(initialScanBatchSize + 1)
		for i := range emails {
			r := &emails[i]
			r.Channel, r.Destination, r.ClientRef = message.ChannelEmail, "email", "ref"
			r.To, r.Parts = "ann@example.org", &message.ChannelFields{CC: []string{"bob@example.org"}}
		}
		emails[0].IdempotencyKey = "key"
		f.insert(t, emails...)

		now := time.Now().Truncate(time.Second)
		entries := []message.Suppression{
			{Account: "account", Address: "eve@example.org", Reason: message.ReasonManual, CreatedAt: now},
			{Account: "account", Address: "eve@example.org", Reason: message.ReasonUnsubscribe, CreatedAt: now,
				Scope: message.ScopeBulkEmail},
		}
		mustSucceed(t, f.UpdateSuppressions(t.Context(), entries, 0))
		mustSucceed(t, f.rollUpUsage(t.Context()))

		for account, isOwner := range map[string]bool{"account": true, "other": false} {
			check := func(what string, isFound bool, err error) {
				t.Helper()
				if err != nil || isFound != isOwner {
					t.Errorf("%s finds %s: %v, error %v", account, what, isFound, err)
				}
			}

			claims, err := f.LookupIdempotencyKeys(t.Context(), []string{account}, []string{"key"})
			check("the idempotency key", err == nil && !claims[0].ID.IsZero(), err)

			usage, err := f.Usage(t.Context(),
				message.UsageQuery{Account: account, From: now.Add(-2 * oneDay), To: now.Add(2 * oneDay)})
			check("the aggregated usage", len(usage) > 0, err)

			// The cursor is the ID of the last message that the search has examined.
			page, err := f.List(t.Context(), message.Query{Account: account, ClientRef: "ref", Limit: 1})
			check("a cursor", !page.Next.IsZero(), err)

			mustSucceed(t, f.updateMessages(t.Context(), "test", func(ctx context.Context, tx *transaction) error {
				for _, address := range []string{"ann@example.org", "bob@example.org"} {
					ids, err := tx.findPendingByRecipient(ctx, []string{account}, []string{address})
					check("the emails to "+address, len(ids) > 0, err)
				}

				for _, entry := range entries {
					entry.Account = account
					err := tx.readBack(ctx, "suppressions", 1, verifySuppressionsSQL,
						suppressionArrays([]message.Suppression{entry})...)
					check("an imported "+entry.Reason+" entry", err == nil, nil)
				}

				err := tx.readBack(ctx, "claims", 1, verifyClaimsSQL, []string{account}, []string{"key"},
					[]message.ID{emails[1].ID}, []message.ID{{}}, []time.Time{now})
				check("an imported idempotency key", err == nil, nil)
				return nil
			}))
		}
	})
}
