package admin

// Readiness is the answer to GET /readyz. Only if it is unready, the status is 503.
type Readiness struct {
	Status string                    `json:"status"`          // ready, degraded or unready
	Reason string                    `json:"reason,omitzero"` // for operators
	Checks map[string]ComponentCheck `json:"checks"`
}

// ComponentCheck is one part of Readiness. Detail is for operators.
type ComponentCheck struct {
	Status string `json:"status,omitzero"` // ok, degraded, failed
	Detail string `json:"detail,omitzero"`
	// Breakers are by name. That of webhook has the worst state of all hosts.
	Breakers map[string]BreakerCheck `json:",embed"`
}

type BreakerCheck struct {
	State string `json:"state"` // closed, half-open, open
}

// WithoutDetail leaves out the texts for operators.
func (r Readiness) WithoutDetail() Readiness {
	checks := make(map[string]ComponentCheck, len(r.Checks))
	for name, c := range r.Checks {
		checks[name] = ComponentCheck{Status: c.Status, Breakers: c.Breakers}
	}
	return Readiness{Status: r.Status, Checks: checks}
}

const (
	StatusReady    = "ready"
	StatusDegraded = "degraded"
	StatusUnready  = "unready"
)
