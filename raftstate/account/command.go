package account

import (
	"fmt"
	"time"

	"forebay/raftstate/rejection"
	"forebay/wal/message"
)

// The commands. Their fields are written to the replicated log, so once a command was released, a
// new field needs a new kind of command: see commandKinds in package raftstate.
type (
	// UpdateAccount changes all fields of an account that are not nil, or none. With a Secret from
	// message.GenerateWebhookSecret, it makes the account if there is none.
	UpdateAccount struct {
		ID message.AccountID `json:"id"`
		Changes
		IfVersion     string `json:"if,omitzero"` // the version that it is for; empty means any; 0 means it is not there yet
		WebhookSecret string `json:"secret,omitzero"`

		At time.Time `json:"at"` // the proposer's clock, whole milliseconds, UTC
	}

	// Changes has the new values of an account's fields. Those that are nil stay as they are.
	Changes struct {
		Plan        *string `json:"plan,omitzero"`
		Name        *string `json:"name,omitzero"`
		CallbackURL *string `json:"callback_url,omitzero"`
		TimeZone    *string `json:"time_zone,omitzero"`
		Suspended   *bool   `json:"suspended,omitzero"`
		Providers   *string `json:"providers,omitzero"`
	}

	// DeleteAccount deletes an account and all of its keys.
	DeleteAccount struct {
		ID        message.AccountID `json:"id"`
		IfVersion string            `json:"if,omitzero"`
		At        time.Time         `json:"at"`
	}

	// MarkKeysUsed notes that keys were used.
	MarkKeysUsed struct {
		IDs []string  `json:"ids"`
		At  time.Time `json:"at"`
	}

	// ReplaceSecret gives a key another secret. The old one is good for RotationGrace longer.
	ReplaceSecret struct {
		ID      string    `json:"id"`
		OldHash Hash      `json:"old"`
		NewHash Hash      `json:"new"`
		At      time.Time `json:"at"`

		LinkKey LinkPublicKey `json:"signer,omitzero"` // of the new one
	}

	// RevokeKey ends a key at once and for good, whatever the clocks of the nodes say.
	RevokeKey struct {
		ID        string            `json:"id"`
		Account   message.AccountID `json:"account,omitzero"` // the key must belong to it; empty means any
		At        time.Time         `json:"at"`
		IfVersion string            `json:"if,omitzero"`
	}

	// RotateWebhookSecret gives an account a new secret, from message.GenerateWebhookSecret. Webhooks
	// are signed with the old one, too, for RotationGrace.
	RotateWebhookSecret struct {
		Account message.AccountID `json:"account"`
		Secret  string            `json:"secret"`
		At      time.Time         `json:"at"`
	}
)

func (c UpdateAccount) Validate() error {
	var errs fieldErrors
	if c.WebhookSecret != "" {
		errs.checkName("id", c.ID.Name().String())
	}
	if c.Plan != nil {
		errs.checkName("plan", *c.Plan)
	}
	if c.Name != nil {
		errs.checkText("name", *c.Name, MaxNameLength)
	}
	if c.TimeZone != nil {
		if _, err := time.LoadLocation(*c.TimeZone); err != nil || *c.TimeZone == "Local" {
			errs.add("time_zone", "must be the name of one, such as Europe/Berlin")
		}
	}
	return errs.toError("the change")
}

// matchesVersion reports whether a change is for the present version. An empty one is for any.
func matchesVersion(want string, current any) bool { return want == "" || want == fmt.Sprint(current) }

func versionConflict(subject string) Result {
	return reject(rejection.Outdated, "%s has changed since: look at it, and decide again", subject)
}
