package delivery

import (
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"path"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/rafttest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/sink/channel/whatsapp"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

type fixedSettings config.Config

func (s fixedSettings) RunningConfig() config.Config { return config.Config(s) }

// newWhatsAppProviders configures the provider "own", at which each account has its own number, and
// the operator's number 9. Meta lets every token use every number.
func newWhatsAppProviders(t *testing.T, cluster *raftstate.Node) AccountProviders {
	meta := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `{"id": %q}`, path.Base(r.URL.Path))
	}))
	t.Cleanup(meta.Close)

	channel, err := whatsapp.New(whatsapp.Config{Settings: whatsapp.Settings{BaseURL: meta.URL},
		Dialer: &outbound.Dialer{Resolver: fakes.Resolver(t)}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = channel.Close() })

	var settings config.Config
	settings.CircuitBreaker.Timeout = time.Minute
	router := &Router{cfg: RouterConfig{Cluster: cluster, Settings: fixedSettings(settings),
		Logger: slog.New(slog.DiscardHandler)}}
	router.ActiveChannels.Store(&ChannelSet{
		hasPerAccountProvider: true,
		enabledByName:         map[string]sink.Channel{"own": channel},
		providers: map[string]config.Provider{
			"own": {Channel: "whatsapp", WhatsApp: whatsapp.Settings{AppSecret: "secret"},
				AccountSettings: []string{"phone_number_id", "access_token"}},
			"shared": {Channel: "whatsapp", WhatsApp: whatsapp.Settings{PhoneNumberID: "9"}},
		},
	})
	return AccountProviders{router: router}
}

// Whoever has a number gets the replies to it.
func TestAccountCanClaimOnlyNumbersThatNobodyElseCanUse(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		cluster := rafttest.StartWithAccounts(t, "ann", "eve")
		for _, id := range []message.AccountID{"ann", "eve"} {
			rafttest.UpdateAccount(t, cluster, id, account.FieldChanges{Providers: &[]string{"own"}})
		}
		rafttest.PutNumber(t, cluster, "ann", "own", "1")
		rafttest.PutNumber(t, cluster, "ann", "unassigned", "2")
		rafttest.PutNumber(t, cluster, "ann", "also-unassigned", "3")
		providers := newWhatsAppProviders(t, cluster)

		for _, c := range []struct {
			number    string
			wantOwner message.AccountID
		}{{"1", "ann"}, {"9", ""}, {"2", "eve"}} {
			values := map[string]string{"phone_number_id": c.number, "access_token": "token"}
			err := providers.Put(t.Context(), "eve", "own", httpapi.ProviderSettings{Values: values})
			owner := cluster.Access.OwnerOfNumber(c.number)
			if owner != c.wantOwner || (err == nil) != (owner == "eve") {
				t.Errorf("number %s: got the owner %q and %v, want %q", c.number, owner, err, c.wantOwner)
			}
		}

		if cluster.Access.OwnerOfNumber("3") != "ann" {
			t.Error("ann has lost a number that eve did not claim")
		}
	})
}

func TestSenderNameMayHaveAnyCharactersButControls(t *testing.T) {
	for name, wantValid := range map[string]bool{"Dr.\u00a0Meier": true, "علی\u200cرضا": true, "a\nb": false} {
		if violation := new(ChannelSet).checkSetting("sms", "from", name); (violation == "") != wantValid {
			t.Errorf("%q: got %q, want valid: %v", name, violation, wantValid)
		}
	}
}

func TestNumberCannotBeClaimedWhileTheAppSecretIsUnreadable(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		cluster := rafttest.StartWithAccounts(t, "ann")
		rafttest.UpdateAccount(t, cluster, "ann", account.FieldChanges{Providers: &[]string{"own"}})
		providers := newWhatsAppProviders(t, cluster)
		byName := providers.router.ActiveChannels.Load().providers
		byName["own"] = config.Provider{Channel: "whatsapp", AccountSettings: byName["own"].AccountSettings}

		values := map[string]string{"phone_number_id": "1", "access_token": "t"}
		err := providers.Put(t.Context(), "ann", "own", httpapi.ProviderSettings{Values: values})
		if p, ok := errors.AsType[*problem.Problem](err); !ok || p.Code != problem.Unavailable {
			t.Errorf("got %v, want the problem unavailable", err)
		}
	})
}
