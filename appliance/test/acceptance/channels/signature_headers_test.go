package channels

import (
	"strings"
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi"
)

var callSecretAPI = appliancetest.MustCallEndpointsAPI[httpapi.EndpointSecretView]

func TestSecretTextIsShownOnlyWithSignatureHeaders(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, f := appliancetest.StartWithoutFileWatch(t, "")
		const prefix = `{"url":"https://example.com/","secret_text":`
		for _, rest := range []string{
			`""}`, `"a","secret":"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"}`,
		} {
			status, text := n.Request("POST", "/v1/endpoints", prefix+rest)
			if status != 422 || !strings.Contains(text, "#/secret_text") {
				t.Errorf("%s: got %d %s", rest, status, text)
			}
		}
		path := "/" + appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, "POST", "",
			map[string]any{"url": "https://example.com/", "secret_text": "old"}).ID + "/secret"
		if got := callSecretAPI(n, "GET", path, nil); got.SecretText != "" {
			t.Errorf("without the setting: got %+v", got)
		}
		if !strings.Contains(n.MustGet("/portal/"), `id="secret-text-detail" hidden>`) {
			t.Error("without the setting, the portal offers the secret as text")
		}

		f.Write("channels: {webhook: {signature_headers: {X-Sig: '{{.HMAC .Body | hex}}'}}}\n")
		n.ReloadConfig()
		for range 2 { // the second request is a replay
			n.Request("POST", "/v1/endpoints"+path+"/rotate", "", "Idempotency-Key", "once")
			got := callSecretAPI(n, "GET", path, nil)
			if len(got.SecretText) != 32 || got.PreviousText != "old" {
				t.Errorf("after a rotation: got %+v", got)
			}
		}
	})
}
