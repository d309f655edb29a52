package appliancetest

import (
	"context"
	"testing"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/jackc/pgx/v5"

	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/testenv/pgtest"
)

// Erase erases the messages of a recipient or an account.
func (c Admin) Erase(
	ctx context.Context, subject erasure.DataSubject,
) (erasure.Response, error) {
	return adminPost[erasure.Response](ctx, c, "/erasures", subject)
}

// EraseWithOptOuts erases a recipient's messages, and their entries in all suppression lists.
func (c Admin) EraseWithOptOuts(ctx context.Context, to string) (erasure.Response, error) {
	body := erasure.Request{DataSubject: erasure.DataSubject{To: to}, RemoveOptOuts: true}
	return adminPost[erasure.Response](ctx, c, "/erasures", body)
}

// MessageIDs returns the IDs of all messages that match q, including callbacks.
func (c Admin) MessageIDs(ctx context.Context, q MessageQuery) (ids []string, _ error) {
	for q.Limit = 100; ; {
		page, err := c.ListMessages(ctx, q)
		if err != nil {
			return nil, err
		}
		for _, text := range page.Data {
			var m struct {
				ID string `json:"id"`
			}
			if err := json.Unmarshal(text, &m); err != nil {
				return nil, err
			}
			ids = append(ids, m.ID)
		}
		if q.Cursor = page.NextCursor; !page.HasMore {
			return ids, nil
		}
	}
}

// MessageWithContent returns the admin API's responses for a message and for its content.
func (c Admin) MessageWithContent(ctx context.Context, id string) (string, error) {
	view, err := c.Message(ctx, id)
	if err != nil {
		return "", err
	}
	content, err := adminGet[jsontext.Value](ctx, c, joinPath("/messages", id, "content"))
	return string(view) + string(content), err
}

// SearchPostgres returns the rows that contain text, from all tables of the database at url. Each
// row starts with the name of its table.
func SearchPostgres(tb testing.TB, url, text string) (found []string) {
	tb.Helper()
	ctx := context.Background()
	conn, err := pgtest.Connect(ctx, tb, url)
	if err != nil {
		tb.Fatalf("connect to the database: %v", err)
	}
	defer conn.Close(ctx)
	queryStrings := func(sql string, args ...any) []string {
		rows, _ := conn.Query(ctx, sql, args...) // CollectRows returns the same error
		values, err := pgx.CollectRows(rows, pgx.RowTo[string])
		if err != nil {
			tb.Fatalf("search the database: %v", err)
		}
		return values
	}
	for _, table := range queryStrings(`SELECT oid::regclass::text FROM pg_class
		WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace`) {
		sql := "SELECT concat($1::text, t) FROM " + table + " t WHERE strpos(t::text, $2) > 0"
		found = append(found, queryStrings(sql, table, text)...)
	}
	return found
}
