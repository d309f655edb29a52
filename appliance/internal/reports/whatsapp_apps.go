package reports

import (
	"bytes"
	"maps"
	"slices"

	"forebay/appliance/config"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/wal/message"
)

// whatsAppApp is a Meta app, which signs the reports for one or more phone numbers.
type whatsAppApp struct {
	secret            message.Secret
	providersByNumber map[string][]string // phone number ID -> provider names
	receiversByNumber map[string]replyReceiver
	// perAccountProviders names the app's providers at which each account has its own number.
	perAccountProviders []string
}

// ownerOf returns the account that has a number, and those of the app's providers at which it has.
func (app *whatsAppApp) ownerOf(
	number string, cfg *Config,
) (owner message.AccountID, providers []string) {
	access := cfg.Cluster.Access
	owner = access.OwnerOfNumber(number)
	for _, name := range app.perAccountProviders {
		if owner != "" && access.ProviderSettings(owner, name).PhoneNumberID == number &&
			cfg.Channels.MayOwnNumberAt(name, owner) {
			providers = append(providers, name)
		}
	}
	return owner, providers
}

// servicesOf returns the names of the circuit breakers for a number of the app.
func (app *whatsAppApp) servicesOf(number string, cfg *Config) []string {
	owner, services := app.ownerOf(number, cfg)
	for i, provider := range services {
		services[i] = account.ProviderService(provider, owner)
	}
	return append(services, app.providersByNumber[number]...)
}

// receiverOf returns the receiver of the replies to a number. ok is false if the number cannot be
// one of the app's.
func (app *whatsAppApp) receiverOf(number string, cfg *Config) (r replyReceiver, ok bool) {
	owner, providers := app.ownerOf(number, cfg)
	if len(providers) > 0 {
		return replyReceiver{provider: providers[0], channel: message.ChannelWhatsApp,
			owner: owner}, true
	}
	if r, ok = app.receiversByNumber[number]; ok || owner != "" || app.perAccountProviders == nil {
		return r, ok
	}
	// An account may have removed the number. It still gets the replies that quote its messages.
	return replyReceiver{provider: app.perAccountProviders[0], channel: message.ChannelWhatsApp}, true
}

// whatsAppApps holds the apps of all WhatsApp providers. It is immutable.
type whatsAppApps struct {
	bySecret map[message.Secret]*whatsAppApp
	byNumber map[string]*whatsAppApp // any one of the apps that have the phone number ID
	// sendersByNumber names all providers that have a phone number ID, whatever their app.
	sendersByNumber map[string][]string
}

func newWhatsAppApps(providers map[string]config.Provider) whatsAppApps {
	apps := whatsAppApps{map[message.Secret]*whatsAppApp{}, map[string]*whatsAppApp{},
		map[string][]string{}}
	for _, name := range slices.Sorted(maps.Keys(providers)) {
		provider := providers[name]
		secret, number := provider.WhatsApp.AppSecret, provider.WhatsApp.PhoneNumberID
		if number != "" {
			apps.sendersByNumber[number] = append(apps.sendersByNumber[number], name)
		}
		if secret == "" {
			continue
		}
		app := apps.bySecret[secret]
		if app == nil {
			app = &whatsAppApp{secret: secret, providersByNumber: map[string][]string{},
				receiversByNumber: map[string]replyReceiver{}}
		}
		apps.bySecret[secret] = app
		if provider.IsPerAccount() {
			app.perAccountProviders = append(app.perAccountProviders, name)
			continue
		}
		app.providersByNumber[number] = append(app.providersByNumber[number], name)
		// If providers share a number, those that have a reply_account have the same one.
		if first, ok := app.receiversByNumber[number]; !ok ||
			(first.account == "" && provider.WhatsApp.ReplyAccount != "") {
			app.receiversByNumber[number] = replyReceiver{provider: name,
				channel: message.ChannelWhatsApp, section: provider.Section,
				account: provider.WhatsApp.ReplyAccount}
		}
		apps.byNumber[number] = app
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
