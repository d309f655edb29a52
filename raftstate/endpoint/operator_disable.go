package endpoint

import (
	"net/url"
	"strings"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// checkOperatorDisable rejects a change with which an account would evade an operator's decision to
// disable one of the account's endpoints. The account can neither delete that endpoint nor change
// its URL, and cannot point another endpoint at the same host. The rule covers the whole host,
// because many different URLs can reach the same receiver.
func (s *State) checkOperatorDisable(c Change) Result {
	var (
		account   message.AccountID // stays empty for an operator's change
		changedID string
		newURL    secret.URL
	)
	switch {
	case c.Create != nil:
		account, newURL = message.AccountID(c.Create.Account), c.Create.URL
	case c.Delete != nil:
		account, changedID = c.Delete.Account, c.Delete.ID
	case c.Update != nil && c.Update.URL != nil:
		if e := s.ByID.Get(c.Update.ID); e != nil && !e.URL.Equal(*c.Update.URL) {
			account, changedID, newURL = c.Update.Account, c.Update.ID, *c.Update.URL
		}
	}
	for _, e := range s.EndpointsOf(account) {
		switch {
		case e.DisabledReason != DisabledByOperator:
		case e.ID == changedID:
			return reject(rejection.Forbidden, "An operator has disabled endpoint %s. Until an "+
				"operator enables it, it cannot be deleted and its URL cannot be changed.", e.ID)
		case newURL != "" && hostOf(e.URL) == hostOf(newURL):
			return reject(rejection.Forbidden, "An operator has disabled an endpoint on this "+
				"host. Until an operator enables it, no other endpoint can be added for the host.")
		}
	}
	return Result{}
}

// hostOf returns the host of an endpoint's URL in lowercase, without the port and a trailing dot.
// It needs no key, because the origin of an encrypted URL is stored in plaintext.
func hostOf(stored secret.URL) string {
	u, err := url.Parse(stored.Origin())
	if err != nil {
		return stored.Origin()
	}
	return strings.ToLower(strings.TrimSuffix(u.Hostname(), "."))
}
