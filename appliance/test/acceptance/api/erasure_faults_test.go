package api

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// TestErasureFindsQuarantinedRows adds a constraint that rejects a message and a resent callback.
// The rows of both then have the address only in the column rejected_payload.
func TestErasureFindsQuarantinedRows(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startErasureFixture(t, 1, true)
		n, to := f.Nodes[1], f.receiverURL+"/ok/person-1"
		id := acceptance.SubmitWebhook(n, to, map[string]any{"callback_url": f.receiverURL + "/ok"})
		time.Sleep(5 * time.Second)
		callbacks, err := n.Admin.MessageIDs(t.Context(), appliancetest.MessageQuery{ClientRef: id})
		must(t, "list the callbacks", err)
		f.postgres.ExecSQL("ALTER TABLE messages ADD CHECK (recipient IS NULL) NOT VALID")
		resend := n.Target().Send("/"+callbacks[0]+"/resend", map[string]any{}, nil)
		if resend.StatusCode != http.StatusAccepted {
			t.Fatalf("resend: %+v", resend)
		}
		n.WaitForStatus(resend.ID, "failed")
		n.WaitForStatus(acceptance.SubmitWebhook(n, to, nil), "failed")
		f.erase(n, erasure.DataSubject{To: to}, "person-1")
		f.checkNothingIsLeft()
	})
}

// TestErasureRetriesSearchForLateCallback uses a trigger to make a callback appear at the moment at
// which its message is erased. The first attempt to erase that callback fails. A second erasure
// could not find the callback, because the message has lost its recipient.
func TestErasureRetriesSearchForLateCallback(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startErasureFixture(t, 1, true)
		n, to := f.Nodes[1], f.receiverURL+"/ok/person-1"
		acceptance.SubmitWebhook(n, to, map[string]any{"callback_url": f.receiverURL + "/ok"})
		time.Sleep(5 * time.Second)
		f.postgres.ExecSQL("CREATE SEQUENCE late_erasures")
		f.postgres.ExecSQL("GRANT USAGE ON SEQUENCE late_erasures TO PUBLIC")
		f.postgres.ExecSQL(`CREATE FUNCTION interfere() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			IF NOT OLD.derived THEN
				UPDATE messages SET account = OLD.account, client_ref = OLD.id, subject = 'late',
					body = OLD.recipient WHERE derived;
			ELSIF OLD.subject = 'late' THEN
				IF nextval('late_erasures') = 1 THEN RAISE 'failure'; END IF;
			END IF;
			RETURN NULL; END $$`)
		f.postgres.ExecSQL(`CREATE TRIGGER interfere AFTER UPDATE ON messages FOR EACH ROW
			WHEN (NEW.account = '') EXECUTE FUNCTION interfere()`)
		_, _ = n.Admin.Erase(t.Context(), erasure.DataSubject{To: to}) // the next erasure must succeed
		f.erase(n, erasure.DataSubject{To: to}, "person-1")
		f.checkNothingIsLeft()
	})
}

// TestErasureFailsWhileMessagesKeepArriving uses a trigger that undoes the erasure of a row, so that
// each pass finds a message or a callback again.
func TestErasureFailsWhileMessagesKeepArriving(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, condition := range map[string]string{"message": "NOT OLD.derived", "callback": "OLD.derived"} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				f := startErasureFixture(t, 1, true)
				acceptance.SubmitWebhook(f.Nodes[1], f.receiverURL+"/ok",
					map[string]any{"callback_url": f.receiverURL + "/ok"})
				time.Sleep(5 * time.Second)
				f.postgres.ExecSQL(
					`CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN OLD; END $$`)
				f.postgres.ExecSQL("CREATE TRIGGER keep BEFORE UPDATE ON messages FOR EACH ROW WHEN (" +
					condition + ") EXECUTE FUNCTION keep()")
				_, err := f.Nodes[1].Admin.Erase(t.Context(), erasure.DataSubject{Account: "acme"})
				if err == nil || !strings.Contains(err.Error(), "incomplete") {
					t.Errorf("got error %v, want an error that says that the erasure is incomplete", err)
				}
			})
		})
	}
}
