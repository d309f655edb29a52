package reports

import (
	"bytes"
	"maps"
	"slices"

	"forebay/appliance/config"
	"forebay/sink"
	"forebay/wal/message"
)

// whatsAppApp is a Meta app, which signs the reports for one or more phone numbers.
type whatsAppApp struct {
	secret            message.Secret
	providersByNumber map[string][]string // phone number ID -> provider names
	receiversByNumber map[string]replyReceiver
}

// whatsAppApps holds the apps of all WhatsApp providers. It is immutable.
type whatsAppApps struct {
	bySecret map[message.Secret]*whatsAppApp
	byNumber map[string]*whatsAppApp // any one of the apps that have the phone number ID
}

func newWhatsAppApps(providers map[string]config.Provider) whatsAppApps {
	apps := whatsAppApps{map[message.Secret]*whatsAppApp{}, map[string]*whatsAppApp{}}
	for _, name := range slices.Sorted(maps.Keys(providers)) {
		provider := providers[name]
		secret, number := provider.WhatsApp.AppSecret, provider.WhatsApp.PhoneNumberID
		if secret == "" {
			continue
		}
		app := apps.bySecret[secret]
		if app == nil {
			app = &whatsAppApp{secret: secret, providersByNumber: map[string][]string{},
				receiversByNumber: map[string]replyReceiver{}}
		}
		app.providersByNumber[number] = append(app.providersByNumber[number], name)
		// If providers share a number, those that have a reply_account have the same one.
		if first, ok := app.receiversByNumber[number]; !ok ||
			first.account == "" && provider.WhatsApp.ReplyAccount != "" {
			app.receiversByNumber[number] = replyReceiver{name, message.ChannelWhatsApp,
				provider.Section, provider.WhatsApp.ReplyAccount}
		}
		apps.bySecret[secret], apps.byNumber[number] = app, app
	}
	return apps
}

// findSigner returns the app whose secret signed body, or nil. It first tries the app of the phone
// number that body mentions, so that a genuine report costs one HMAC however many apps there are.
func (apps whatsAppApps) findSigner(signature string, body []byte) *whatsAppApp {
	isSigner := func(app *whatsAppApp) bool {
		return sink.VerifySignature(app.secret.Reveal(), signature, "sha256=", body)
	}
	likely := apps.byNumber[string(guessPhoneNumberID(body))]
	if likely != nil && isSigner(likely) {
		return likely
	}
	for _, app := range apps.bySecret {
		if app != likely && isSigner(app) {
			return app
		}
	}
	return nil
}

// guessPhoneNumberID returns the first phone_number_id in a report. It does not parse the JSON,
// which is not authenticated yet.
func guessPhoneNumberID(body []byte) []byte {
	_, rest, _ := bytes.Cut(body, []byte(`"phone_number_id"`))
	_, rest, _ = bytes.Cut(rest, []byte(`"`))
	id, _, _ := bytes.Cut(rest, []byte(`"`))
	return id
}
