package admin

// Readiness is the response body of GET /readyz. The HTTP status is 503 if Status is StatusUnready,
// and 200 otherwise.
type Readiness struct {
	Status string                    `json:"status"`          // ready, degraded or unready
	Reason string                    `json:"reason,omitzero"` // diagnostic text for operators
	Checks map[string]ComponentCheck `json:"checks"`
}

// ComponentCheck is the health of one component in Readiness. Detail is diagnostic text for
// operators.
type ComponentCheck struct {
	Status string `json:"status,omitzero"` // "ok", "degraded" or "failed"
	Detail string `json:"detail,omitzero"`
	// Breakers holds the state of each circuit breaker by name. The entry named "webhook" reports
	// the worst state among the breakers of all webhook hosts.
	Breakers map[string]BreakerReadiness `json:",embed"`
	// BreakerCounts replaces Breakers for unauthenticated clients.
	BreakerCounts map[string]int `json:"by_state,omitzero"`
}

// BreakerReadiness is the state of one circuit breaker in Readiness.
type BreakerReadiness struct {
	State string `json:"state"` // closed, half-open, open
}

// WithoutDetail returns what unauthenticated clients may see of r. It has no diagnostic text, and
// only counts the breakers, because operators name providers after their customers.
func (r Readiness) WithoutDetail() Readiness {
	checks := make(map[string]ComponentCheck, len(r.Checks))
	for name, c := range r.Checks {
		public := ComponentCheck{Status: c.Status}
		if c.Breakers != nil {
			public.BreakerCounts = map[string]int{"closed": 0, "half-open": 0, "open": 0}
		}
		for _, b := range c.Breakers {
			public.BreakerCounts[b.State]++
		}
		checks[name] = public
	}
	return Readiness{Status: r.Status, Checks: checks}
}

// Values of Readiness.Status.
const (
	StatusReady    = "ready"
	StatusDegraded = "degraded"
	StatusUnready  = "unready"
)
