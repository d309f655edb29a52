package alerting

import (
	"fmt"
	"time"
)

// site describes an installation and its usual traffic.
type site struct {
	volume
	accounts int
	fallback fallbackUse
}

// volume is a rate of messages, and the length of the phases of a run at that rate.
type volume struct {
	perHour                    int
	warmUp, duration, recovery time.Duration
}

var volumes = []volume{
	{2, 3 * time.Hour, 8 * time.Hour, 4 * time.Hour},
	{100, 20 * time.Minute, 90 * time.Minute, 30 * time.Minute},
	{10_000, 3 * time.Minute, 8 * time.Minute, 10 * time.Minute},
}

type fallbackUse string

const (
	noFallback   fallbackUse = "no"
	idleFallback fallbackUse = "idle"
	busyFallback fallbackUse = "busy" // has as many messages of its own as the main provider
)

func (s site) String() string {
	return fmt.Sprintf("rate=%d,accounts=%d,fallback=%s", s.perHour, s.accounts, s.fallback)
}

// sitesFor returns the sites to which a situation can happen.
func sitesFor(s *situation) (sites []site) {
	fallbacks, volumes := []fallbackUse{noFallback, idleFallback, busyFallback}, volumes
	if s.needsFallback {
		fallbacks = fallbacks[1:]
	} else if !s.mayHaveFallbackProvider() {
		fallbacks = fallbacks[:1]
	}
	if s.batch.isNightly {
		volumes = []volume{{warmUp: time.Hour, duration: time.Hour, recovery: time.Hour}}
	}
	for _, v := range volumes {
		for _, accounts := range []int{1, 20} {
			for _, fallback := range fallbacks {
				sites = append(sites, site{v, accounts, fallback})
			}
		}
	}
	return sites
}
