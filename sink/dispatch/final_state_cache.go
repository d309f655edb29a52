package dispatch

import "forebay/wal/message"

// finalStateCache remembers the final states of recently finished messages. After a failover to a
// lagging standby, the database may have lost those states and contain the deliveries again. The
// dispatcher then records the remembered state again instead of sending the message twice.
type finalStateCache struct{ current, previous map[message.ID][]byte }

// finalStatesPerGeneration is the capacity of each of the two maps. An entry takes about 200 bytes,
// or up to 600 with a long error.
const finalStatesPerGeneration = 10_000

func (c *finalStateCache) add(id message.ID, s message.State) {
	if c.current == nil || len(c.current) == finalStatesPerGeneration {
		c.previous = c.current
		c.current = map[message.ID][]byte{}
	}
	// Keep only the last attempt, because the full list can take 7 KB.
	s.Attempts = s.Attempts[max(len(s.Attempts)-1, 0):]
	c.current[id] = s.AppendEncoded(nil)
}

// lostByStore returns r's remembered final state, and whether the store has lost that state. If a
// provider accepted a message and later reported a retryable failure, the state does not count as
// lost: the store has all of the attempts, and the message must be sent again.
func (c *finalStateCache) lostByStore(r *message.Record) (finalState message.State, lost bool) {
	encoded, known := c.current[r.ID]
	if !known {
		encoded, known = c.previous[r.ID]
	}
	if known {
		finalState, _ = message.DecodeState(encoded)
	}
	return finalState, finalState.Status == message.Canceled ||
		attemptsUsed(&finalState) > attemptsUsed(&r.State)
}
