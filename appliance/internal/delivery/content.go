package delivery

import (
	"fmt"

	"forebay/wal/message"
)

// CheckContent implements httpapi.MessageRouter. Like CheckFrom, it checks the whole chain of
// fallback providers, and allows anything if no provider is configured.
func (rt *Router) CheckContent(m *message.Message) (field, violation string) {
	if m.Subject == "" && (m.Parts == nil || m.Parts.Data == nil) {
		return "", ""
	}
	channels := rt.ActiveChannels.Load()
	name, role := rt.providerFor(m), "provider"
	for range len(channels.providers) { // bounded, because the chain may contain a cycle
		content, isConfigured := channels.optionalContent[name]
		if !isConfigured {
			break
		}
		if field := content.UnsentField(m); field != "" {
			return field, fmt.Sprintf("is not sent by the %s %q; use only body, or another "+
				"provider", role, name)
		}
		name, role = channels.providers[name].Fallback, "fallback provider"
	}
	return "", ""
}
