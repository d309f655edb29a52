package channels

import (
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

func TestResendSkipsMessageIfOtherOfItsPairHasArrived(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newFallbackVendors(t)
		n := v.start(options...)
		_, err := n.Admin.ForceBreaker(t.Context(), "down", "open")
		must(t, "stop a provider", err)
		// The messages of pair i go to the numbers 2i and 2i+1.
		var refused atomic.Pointer[[]int]
		refused.Store(&[]int{0, 2, 4, 5, 7, 9})
		v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
			isRefused := slices.ContainsFunc(*refused.Load(),
				func(i int) bool { return acceptance.PhoneNumber(i) == r.to })
			if isRefused {
				acceptance.RespondJSON(w, 400, `{"code": 21617}`)
			}
			return isRefused
		})
		var ids []message.ID
		for i := range 5 {
			m := pairSubmission(i, 10)
			if i == 1 {
				m["fallback"] = smsSubmission("down", acceptance.PhoneNumber(3))
			}
			first, fallback := getPair(t, n, n.MustSubmit(m))
			ids = append(ids, first.ID, fallback.ID)
		}
		time.Sleep(15 * time.Second)
		v.requestsFor(acceptance.PhoneNumber(6))[0].report(n, "delivered")
		wantResent := func(what string, want int, ids ...message.ID) {
			t.Helper()
			resp, err := n.Admin.ResendMessages(t.Context(), tracking.ResendRequest{IDs: ids})
			if err != nil || resp.ResentCount != want || resp.AlreadyResentCount != len(ids)-want {
				t.Errorf("%s: got %+v, %v; want %d resent", what, resp, err, want)
			}
			time.Sleep(time.Second)
		}
		refused.Store(&[]int{4})
		wantResent("the fallback was sent", 0, ids[0])
		wantResent("the fallback is waiting", 0, ids[2])
		wantResent("both have failed", 2, ids[4], ids[5])
		wantResent("the fallback's resend was sent", 0, ids[4])
		wantResent("the first message was delivered late", 0, ids[7])
		wantResent("the first message is unconfirmed", 1, ids[9])

		page, err := admin.Call[httpapi.Page[tracking.ResendOneResponse]](t.Context(), n.Admin.Client,
			"GET /messages?limit=1&to=%2B"+acceptance.PhoneNumber(4)[1:], nil)
		if err != nil || page.Data[0].ID == ids[4] {
			t.Fatalf("find the failed resend: got %+v, %v", page, err)
		}
		wantResent("a failed resend, after the fallback's was sent", 0, page.Data[0].ID)

		one, err := admin.Call[tracking.ResendOneResponse](t.Context(), n.Admin.Client,
			"POST /messages/"+ids[0].String()+"/resend", nil)
		if err != nil || one.ID.IsZero() {
			t.Errorf("staff choose to resend anyway: got %+v, %v", one, err)
		}
	})
}
