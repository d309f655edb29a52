package email

import (
	"context"
	"errors"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

const (
	maxCachedSNSCertificates = 256 // SNS uses a few certificates in each region
	snsDownloadInterval      = time.Second
	snsDownloadBurst         = 20
)

var errTooManySNSDownloads = errors.New("too many requests have named an unknown certificate")

// SNSCertificateCache holds the signing certificates of Amazon SNS. A certificate is needed before
// a request can be authenticated, so without the cache every forged request would cause a download.
// It is safe for concurrent use.
type SNSCertificateCache struct {
	downloadLimiter *rate.Limiter

	mu    sync.Mutex // guards byURL
	byURL map[string][]byte
}

// NewSNSCertificateCache returns an empty cache.
func NewSNSCertificateCache() *SNSCertificateCache {
	return &SNSCertificateCache{
		downloadLimiter: rate.NewLimiter(rate.Every(snsDownloadInterval), snsDownloadBurst),
		byURL:           map[string][]byte{},
	}
}

// FetchFunc downloads up to maxBytes from a URL.
type FetchFunc = func(ctx context.Context, url string, maxBytes int64) ([]byte, error)

// Wrap returns the fetch function to pass to ParseSESNotification. The function downloads each
// certificate only once, and fails if certificates are requested too often. It passes other URLs on
// to fetch unchanged.
func (c *SNSCertificateCache) Wrap(fetch FetchFunc) FetchFunc {
	return func(ctx context.Context, url string, maxBytes int64) ([]byte, error) {
		if !snsCertURLPattern.MatchString(url) {
			return fetch(ctx, url, maxBytes)
		}
		c.mu.Lock()
		certificate, isCached := c.byURL[url]
		c.mu.Unlock()
		switch {
		case isCached:
			return certificate, nil
		case !c.downloadLimiter.Allow():
			return nil, errTooManySNSDownloads
		}
		certificate, err := fetch(ctx, url, maxBytes)
		if err != nil {
			return nil, err
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		if len(c.byURL) >= maxCachedSNSCertificates {
			clear(c.byURL)
		}
		c.byURL[url] = certificate
		return certificate, nil
	}
}
