package proxytest

import "slices"

// Weakness is something that a node or HAProxy withstands, and nginx does not. Its value is the
// bold text with which the manual's section on nginx admits it.
type Weakness string

// The weaknesses of nginx.
const (
	KeepsFailedNodes    Weakness = "It does not leave a frozen or unready node,"
	RunsOutOfConns      Weakness = "A stranger can hold all its connections,"
	StallsPausedUploads Weakness = "It can stall a batch upload"
)

// NginxWeaknesses lists, in the manual's order, every exception that the tests make for nginx.
var NginxWeaknesses = []Weakness{KeepsFailedNodes, RunsOutOfConns, StallsPausedUploads}

// Has reports whether the configuration has the weakness. A test that makes an exception for it
// must see the harm, so that the list and the manual stay true.
func (c Config) Has(w Weakness) bool {
	return c.Program == "nginx" && slices.Contains(NginxWeaknesses, w)
}
