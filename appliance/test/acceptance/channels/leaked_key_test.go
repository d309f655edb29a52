package channels

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

func revokeKey(t *testing.T, client *admin.Client, id string) []cluster.ExposedProviderSettings {
	response, err := admin.Call[cluster.RevokeKeyResponse](t.Context(), client,
		"DELETE /keys/"+id, nil)
	must(t, "revoke the key", err)
	return response.ProviderSettings
}

func TestRevokingKeyListsTheProviderSettingsThatItCouldRead(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		ann := f.AddTenant(n, "u-ann", "sms", "wa", "bot")
		ann.Set("sms", "1")
		ann.Set("wa", "2")
		ann.Set("bot", "3")
		ann.Call("DELETE", "bot", "", 204)
		f.AddTenant(n, "bob", "sms").Set("sms", "4")
		anns, bobs := []string{"u-ann sms AC1 1 ", "u-ann wa   2"}, []string{"bob sms AC4 4 "}
		for _, c := range []struct {
			account string
			key     cluster.CreateKeyRequest
			want    []string
		}{
			{"u-ann", cluster.CreateKeyRequest{}, anns},
			{"bob", cluster.CreateKeyRequest{Scope: account.ScopeProviders}, bobs},
			{"bob", cluster.CreateKeyRequest{Scope: account.ScopeSend}, nil},
			{"bob", cluster.CreateKeyRequest{IsTest: true}, nil},
			{"", cluster.CreateKeyRequest{IsPlatformKey: true, AccountPrefix: "u-"}, anns},
			{"", cluster.CreateKeyRequest{IsPlatformKey: true}, slices.Concat(bobs, anns)},
		} {
			key, err := n.Admin.CreateKey(t.Context(), c.account, c.key)
			must(t, "create a key", err)
			var got []string
			for _, s := range revokeKey(t, n.Admin.Client, key.ID) {
				got = append(got, fmt.Sprintf("%s %s %s %s %s", s.Account, s.Provider, s.Username,
					s.From, s.PhoneNumberID))
			}
			if !slices.Equal(got, c.want) {
				t.Errorf("%s %+v: got %q, want %q", c.account, c.key, got, c.want)
			}
		}
	})
}

// The test follows "Leaked API key" in packaging/doc/emergency.md.
func TestLeakedKeyProcedureEndsAccessThroughProviderSettings(t *testing.T) {
	testenv.SkipIfShort(t)
	forEachTenantProvider(t, func(
		t *testing.T, f *acceptance.TenantFixture, n *appliancetest.Node, provider string,
	) {
		// The breaker of an account whose name was used before has another name than the account.
		f.AddTenant(n, "ann")
		must(t, "delete the account", n.Admin.DeleteAccount(t.Context(), "ann", "cancel"))
		ann := f.AddTenant(n, "ann", provider)
		ann.Set(provider, "1")
		leaked, err := n.Admin.CreateKey(t.Context(), "ann", cluster.CreateKeyRequest{})
		must(t, "create a key", err)
		stolenURL := ann.Call("PUT", provider, acceptance.TenantSettings(provider, "6"), 200,
			"Authorization", "Bearer "+leaked.Secret).ReplyURL

		listed := revokeKey(t, n.Admin.Client, leaked.ID)
		if len(listed) != 1 {
			t.Fatalf("got %+v, want the account's settings", listed)
		}
		force := func(mode string) {
			_, err := admin.Call[any](t.Context(), n.Admin.Client,
				"POST /breakers/"+listed[0].Breaker+"/"+mode, nil)
			must(t, "force the breaker", err)
		}
		force("open")
		loginCode := ann.Send(provider, 1)[0]
		time.Sleep(time.Minute)
		ann.Call("DELETE", provider, "", 204)
		time.Sleep(time.Minute)
		replyURL := ann.Set(provider, "1").ReplyURL
		force("auto")

		ann.WaitForStatus(loginCode, "sent")
		if got := f.Vendor.RequestsWith("TOKEN-6"); len(got) > 0 {
			t.Errorf("the thief has received %+v", got)
		}
		if provider == "sms" {
			forged, genuine := postSMSReply(n, stolenURL, "STOP"), postSMSReply(n, replyURL, "Hi")
			if forged != 403 || genuine != 200 {
				t.Errorf("the old reply URL got %d and the new one %d", forged, genuine)
			}
		}
	})
}
