package appliancetest

import (
	"context"
	"path/filepath"
	"testing"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink/store/embedded"
	"forebay/wal/message"
)

// Row is a message as it is recorded in the store.
type Row struct {
	ID, ClientRef, Priority, Status, Body string
	Seq                                   uint64
	StoredAt                              int64 // Unix µs
}

// PostgresRows reads all messages from the database at url, in order of acceptance. It queries the
// database directly, without using Forebay's store code.
func PostgresRows(tb testing.TB, url string) []Row {
	tb.Helper()
	ctx := context.Background()
	conn, err := pgtest.Connect(ctx, tb, url)
	if err != nil {
		tb.Fatalf("connect to the database: %v", err)
	}
	defer conn.Close(ctx)
	result, err := conn.Query(ctx,
		`SELECT id::text, coalesce(client_ref, ''), priority, status, coalesce(body, ''), seq,
		(extract(epoch FROM stored_at) * 1000000)::bigint FROM messages ORDER BY seq`)
	if err != nil {
		tb.Fatalf("read the rows: %v", err)
	}
	rows, err := pgx.CollectRows(result, func(r pgx.CollectableRow) (row Row, err error) {
		err = r.Scan(&row.ID, &row.ClientRef, &row.Priority, &row.Status, &row.Body, &row.Seq, &row.StoredAt)
		return row, err
	})
	if err != nil {
		tb.Fatalf("read the rows: %v", err)
	}
	return rows
}

// StoredRows reads all messages from the store of a stopped node.
func (n *Node) StoredRows() []Row {
	n.tb.Helper()
	if n.config.UsesEmbeddedStore() {
		return ReadEmbeddedStoreRows(n.tb, n.DataDir())
	}
	return PostgresRows(n.tb, n.config.Database.URL.Reveal())
}

// ReadEmbeddedStoreRows reads all messages from the embedded store in a data directory. The node
// must be stopped.
func ReadEmbeddedStoreRows(tb testing.TB, dataDir string) []Row {
	tb.Helper()
	store, err := embedded.Open(embedded.Config{Dir: filepath.Join(dataDir, "store")})
	if err != nil {
		tb.Fatalf("open the store: %v", err)
	}
	defer func() {
		if err := store.Close(); err != nil {
			tb.Errorf("close the store: %v", err)
		}
	}()
	var rows []Row
	q := message.Query{Limit: 1000}
	for {
		page, err := store.List(context.Background(), q)
		if err != nil {
			tb.Fatalf("list the store: %v", err)
		}
		for i := range page.Records {
			r := &page.Records[i]
			rows = append(rows,
				Row{ID: r.ID.String(), ClientRef: r.ClientRef, Priority: r.Priority.String(), Status: r.Status.String(),
					Body: r.Body, Seq: r.Seq, StoredAt: r.StoredAt.UnixMicro()})
		}
		if page.Next.IsZero() {
			return rows
		}
		q.Cursor = page.Next
	}
}
