package dispatch

import "forebay/raftstate/fairshare"

// idleEndpoints remembers what was learned about the endpoints that have no cached deliveries.
// When it is full, it forgets a random endpoint of the account that has the most.
type idleEndpoints struct {
	capacity, count int
	accounts        map[string]*idleEndpointsOfAccount
	largestFirst    fairshare.Queue[*idleEndpointsOfAccount]
}

type idleEndpointsOfAccount struct {
	name     string
	profiles map[string]*endpointProfile // by destination
	position fairshare.Entry[*idleEndpointsOfAccount]
}

const idleEndpointBytes = 400 // estimated memory for one endpoint

func (e *idleEndpoints) put(key destinationKey, profile *endpointProfile) {
	a := e.accounts[key.account]
	if a == nil {
		a = &idleEndpointsOfAccount{name: key.account, profiles: map[string]*endpointProfile{}}
		e.accounts[a.name] = a
		e.largestFirst.Push(&a.position, a, 0)
	}
	a.profiles[key.name] = profile
	a.position.SetUsage(-float64(len(a.profiles)))
	e.count++
	for e.count > e.capacity {
		largest, _ := e.largestFirst.Peek()
		for name := range largest.profiles {
			e.take(destinationKey{largest.name, name})
			break
		}
	}
}

// take removes an endpoint and returns its profile, or nil if the endpoint is unknown.
func (e *idleEndpoints) take(key destinationKey) *endpointProfile {
	a := e.accounts[key.account]
	if a == nil || a.profiles[key.name] == nil {
		return nil
	}
	profile := a.profiles[key.name]
	delete(a.profiles, key.name)
	a.position.SetUsage(-float64(len(a.profiles)))
	e.count--
	if len(a.profiles) == 0 {
		a.position.Remove()
		delete(e.accounts, a.name)
	}
	return profile
}
