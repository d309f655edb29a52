package operations

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/jackc/pgx/v5"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/manualtest"
	"forebay/appliance/test/testenv/pgtest"
)

const sqlPage = manualDir + "sql.md"

// TestStableColumnsMatchDatabase checks that each column in the manual has its type, and that a node
// writes it. The manual's queries must work with only those columns. The manual's tables are a
// promise, so they are not generated from the schema.
func TestStableColumnsMatchDatabase(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		url := pgtest.StartPostgres(t).URL()
		n := appliancetest.Start(t, appliancetest.WithPostgres(url), appliancetest.WithWebhooks,
			func(c *config.Config) { c.Channels.CaptureOnly = true })
		sendMessagesForEveryColumn(t, n)

		conn, err := pgtest.Connect(t.Context(), t, url)
		must(t, "connect to the database", err)
		defer conn.Close(t.Context())

		// A common table expression hides the table of the same name, and so its other columns.
		onlyStableColumns := fmt.Sprintf("WITH messages AS (SELECT %s FROM messages), usage AS (SELECT %s FROM usage) ",
			checkStableColumns(t, conn, "messages"), checkStableColumns(t, conn, "usage"))

		page, err := os.ReadFile(sqlPage)
		must(t, "read the page", err)
		var results []string
		for _, example := range regexp.MustCompile("(?s)```sql\n(.*?);\n```").FindAllStringSubmatch(string(page), -1) {
			var result string
			query := onlyStableColumns + "SELECT string_agg(r::text, ' ' ORDER BY r::text) FROM (" + example[1] + ") r"
			must(t, "run "+example[1], conn.QueryRow(t.Context(), query).Scan(&result))
			results = append(results, result)
		}

		want := []string{
			"(acme,webhook,recipient_refused,1) (acme,whatsapp,recipient_unreachable,1)",
			"(acme,email,1) (acme,webhook,1) (acme,whatsapp,1)",
		}
		if diff := cmp.Diff(want, results); diff != "" {
			t.Errorf("results of the manual's queries (-want +got):\n%s", diff)
		}
	})
}

func sendMessagesForEveryColumn(t *testing.T, n *appliancetest.Node) {
	receiver := fakes.NewWebhookReceiver(t, false, fakes.NewFaultRules(t, 1).ForRecipient("/gone", "410"))
	_, secret := n.AddEndpoint(receiver.URL() + "/gone")
	receiver.AddSecret(secret)
	n.MustSubmit(map[string]any{"channel": "webhook", "type": "invoice.paid", "payload": 1})

	email := n.MustSubmit(map[string]any{"channel": "email", "to": "ann@example.org", "subject": "s", "body": "b",
		"client_ref": "r", "metadata": map[string]string{"order": "1"}})
	n.WaitForStatus(email, "sent")
	n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+0001", "body": "b"}), "delivered")
	n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+0002", "body": "b"}), "failed")

	time.Sleep(2 * time.Minute) // the usage table lags by up to a minute
}

// checkStableColumns checks the columns that the manual lists for a table, and returns them as a
// select list.
func checkStableColumns(t *testing.T, conn *pgx.Conn, table string) string {
	var columns []string
	for _, row := range manualtest.ReadTable(t, sqlPage, "## Table `"+table+"`") {
		column, wantType := row[0], row[1]
		columns = append(columns, column)

		var hasType bool
		query := fmt.Sprintf("SELECT pg_typeof(%[1]s) = '%[2]s'::regtype FROM %[3]s WHERE %[1]s IS NOT NULL LIMIT 1",
			column, wantType, table)
		if err := conn.QueryRow(t.Context(), query).Scan(&hasType); err != nil {
			t.Errorf("find a value of %s.%s: %v", table, column, err)
		} else if !hasType {
			t.Errorf("%s.%s does not have the type %s", table, column, wantType)
		}
	}
	return strings.Join(columns, ", ")
}
