package tracking

import (
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

// addEndpointURLs adds the current URLs of the endpoints that v refers to. The path and query of a
// URL may hold a secret. As in lists of endpoints, they are included only if the caller may read
// secrets and the response is about a single account.
func (t *Tracker) addEndpointURLs(req *admin.Request, v *httpapi.MessageView, isOneAccount bool) {
	urlOf := func(id string) string {
		e, _ := t.cfg.Cluster.Endpoints.Get(id)
		if e == nil || v.Channel != message.ChannelWebhook.String() {
			return ""
		}
		if isOneAccount && req.AuthorizeSecretRead() {
			if url, err := t.cfg.Cluster.Encryption.Keyring.Decrypt(e.URL.Text()); err == nil {
				return url
			}
		}
		return e.URL.Origin() + "/…"
	}
	v.EndpointURL = urlOf(v.To)
	for i := range v.Deliveries {
		v.Deliveries[i].EndpointURL = urlOf(v.Deliveries[i].Endpoint)
	}
}
