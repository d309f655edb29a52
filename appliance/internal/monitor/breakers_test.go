package monitor

import (
	"fmt"
	"slices"
	"testing"

	"forebay/raftstate/breaker"
)

type fakeQueues map[string]int

func (q fakeQueues) QueuedByService() map[string]int { return q }
func (fakeQueues) ChannelOf(string) string           { return "http" }
func (fakeQueues) SharesToken(provider string) bool  { return provider == "shared" }

func TestOnlyRejectionsOfOwnTokenAreBlamedOnAccount(t *testing.T) {
	s := healthyStatus()
	s.AddBreakers([]breaker.Status{
		{Name: "shared:a", State: "open", LastFailureWasFatal: true},
		{Name: "sms:rejected", State: "open", LastFailureWasFatal: true},
		{Name: "sms:unreachable", State: "open"},
	}, fakeQueues{"shared:a": 1, "sms:rejected": 2, "sms:unreachable": 4})
	all, own := s.FailingAccounts, s.FailingAccounts.OwnCredentials
	if all.Count != 3 || own.Count != 1 || own.MessagesByChannel["http"] != 2 {
		t.Errorf("got %+v, want 3 accounts, and 1 with 2 messages to be blamed", all)
	}
}

func TestFailingAccountsAreSummarizedAndRaiseNoAlert(t *testing.T) {
	all, queues := []breaker.Status{{Name: "sms:a-healthy", State: "closed"}}, fakeQueues{}
	for i := range 1000 {
		name := fmt.Sprintf("sms:c%03d~2", i)
		all, queues[name] = append(all, breaker.Status{Name: name, State: "open", Reason: "401"}), i
	}
	s := healthyStatus()
	s.AddBreakers(all, queues)
	got := s.FailingAccounts
	worst := FailingAccount{
		Breaker: "sms:c999~2", Provider: "sms", Account: "c999", Messages: 999, Cause: "401"}
	if got.Count != 1000 || got.MessagesByChannel["http"] != 499_500 ||
		len(got.Top) != maxListedBreakers || got.Top[0] != worst {
		t.Errorf("got %+v", got)
	}
	if alerts := evaluateRules(s); len(alerts) != 0 {
		t.Errorf("got alerts %+v, want none", alerts)
	}
}

func TestEachForcedBreakerRaisesOneAlertAmongManyOthers(t *testing.T) {
	forced := func(name string) breaker.Status {
		return breaker.Status{Name: name, State: "open", ForcedState: breaker.ForcedOpen}
	}
	all := []breaker.Status{forced("sms")}
	for i := range 300 {
		all = append(all, forced(fmt.Sprintf("sms:c%03d", i))) // inherited from "sms"
	}
	for i := range 300 {
		all = append(all, breaker.Status{Name: fmt.Sprintf("webhook:h%03d:443", i), State: "open"})
	}
	s := healthyStatus()
	s.AddBreakers(append(all, forced("webhook:z:443")), fakeQueues{})
	var subjects []string
	for _, a := range evaluateRules(s) {
		subjects = append(subjects, a.Subject)
	}
	if want := []string{"sms", "webhook:z:443"}; !slices.Equal(subjects, want) {
		t.Errorf("got alerts about %q, want %q", subjects, want)
	}
}
