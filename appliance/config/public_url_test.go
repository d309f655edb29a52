package config

import "testing"

func TestPublicURLNeedsHTTPSExceptOnLoopback(t *testing.T) {
	for publicURL, isValid := range map[string]bool{
		"https://example.org": true, "http://127.0.0.1:8080": true, "http://localhost:8080": true,
		"http://example.org": false, "http://127.0.0.1.example.org": false, "ftp://localhost": false,
	} {
		var v validator
		v.checkHTTP(&HTTP{Listen: ":8080", PublicURL: publicURL}, "")
		hasProblem := false
		for _, p := range v.problems {
			hasProblem = hasProblem || p.Key == "http.public_url"
		}
		if hasProblem == isValid {
			t.Errorf("%s: got the problems %v", publicURL, v.problems)
		}
	}
}

func TestDevelopmentModeSetsPublicURL(t *testing.T) {
	for variable, want := range map[string]string{
		"FOREBAY_LOG_LEVEL=info":                    "http://127.0.0.1:8080",
		"FOREBAY_HTTP_LISTEN=:8181":                 "http://127.0.0.1:8181",
		"FOREBAY_HTTP_LISTEN=[::1]:8181":            "http://[::1]:8181",
		"FOREBAY_HTTP_LISTEN=127.0.0.1:0":           "",
		"FOREBAY_HTTP_LISTEN=192.0.2.1:8080":        "", // would need https
		"FOREBAY_HTTP_PUBLIC_URL=https://a.example": "https://a.example",
	} {
		c, _, err := LoadDev("data", []string{variable})
		if err != nil || c.HTTP.PublicURL != want {
			t.Errorf("%s: got %q, %v; want %q", variable, c.HTTP.PublicURL, err, want)
		}
	}
	if c, _, _ := loadPath("", nil); c.HTTP.PublicURL != "" {
		t.Errorf("outside development mode: got %q", c.HTTP.PublicURL)
	}
}

func TestDialAddressReplacesWildcardWithLoopback(t *testing.T) {
	for in, want := range map[string]string{
		":8080": "127.0.0.1:8080", "0.0.0.0:1": "127.0.0.1:1", "[::]:1": "127.0.0.1:1", "10.0.0.1:1": "10.0.0.1:1",
	} {
		if got := DialableAddress(in); got != want {
			t.Errorf("DialableAddress(%q) = %s, want %s", in, got, want)
		}
	}
}
