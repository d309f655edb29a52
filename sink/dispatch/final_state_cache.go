package dispatch

import "forebay/wal/message"

// finalStateCache remembers how the last messages have ended. When a database fails over to a server that
// lagged behind, this server does not know that, and has their deliveries again. Then the end is
// recorded once more, and nothing is sent.
type finalStateCache struct{ current, previous map[message.ID][]byte }

const finalStatesPerGeneration = 10_000 // in each map; a message takes some 200 bytes, with a long error up to 600

func (c *finalStateCache) add(id message.ID, s message.State) {
	if c.current == nil || len(c.current) == finalStatesPerGeneration {
		c.previous = c.current
		c.current = map[message.ID][]byte{}
	}
	s.Attempts = s.Attempts[max(len(s.Attempts)-1, 0):] // all of them may take 7 KB
	c.current[id] = s.AppendEncoded(nil)
}

// lostByStore returns how a message has ended, and whether the store has lost that. If the provider has
// given the message back, the store knows all attempts, and the message must be sent again.
func (c *finalStateCache) lostByStore(r *message.Record) (finalState message.State, lost bool) {
	encoded, known := c.current[r.ID]
	if !known {
		encoded, known = c.previous[r.ID]
	}
	if known {
		finalState, _ = message.DecodeState(encoded)
	}
	return finalState, finalState.Status == message.Canceled || attemptsUsed(&finalState) > attemptsUsed(&r.State)
}
