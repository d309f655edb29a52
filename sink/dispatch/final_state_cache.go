package dispatch

import (
	"slices"

	"forebay/wal/message"
)

// finalStateCache remembers the final states of recently finished messages. After a failover to a
// lagging standby, the database may have lost those states, so that the messages appear to be
// unsent. The dispatcher then writes the remembered state to the database instead of sending the
// message a second time.
type finalStateCache struct{ currentGeneration, previousGeneration map[message.ID][]byte }

// maxFinalStatesPerCacheMap is the capacity of each of finalStateCache's two maps. An entry takes
// about 200 bytes, or up to 600 bytes with a long error.
const maxFinalStatesPerCacheMap = 10_000

func (c *finalStateCache) add(id message.ID, s message.State) {
	if c.currentGeneration == nil || len(c.currentGeneration) == maxFinalStatesPerCacheMap {
		c.previousGeneration = c.currentGeneration
		c.currentGeneration = map[message.ID][]byte{}
	}
	// Cache only the last attempt to save memory. The full list of attempts can take 7 KB.
	s.Attempts = s.Attempts[max(len(s.Attempts)-1, 0):]
	c.currentGeneration[id] = s.AppendEncoded(nil)
}

// lookupLostFinalState returns the cached final state of a message, and reports whether the store
// has lost that state. r is the message as read from the store, where it is pending. The state
// counts as lost if it is message.Canceled, or if it has more attempts than r.
//
// A finished message can also become pending again without any loss: a provider may accept the
// message and later report a retryable failure. The store then has all attempts, so lost is false
// and the message is sent again.
func (c *finalStateCache) lookupLostFinalState(
	r *message.Record,
) (finalState message.State, lost bool) {
	encoded, isCached := c.currentGeneration[r.ID]
	if !isCached {
		encoded, isCached = c.previousGeneration[r.ID]
	}
	if isCached {
		finalState, _ = message.DecodeState(encoded)
	}
	// A reported error that uses no attempt, such as throttling, lowers attemptsUsed again.
	isLast := func(a message.Attempt) bool { return a.At.Equal(lastAttempt(&finalState).At) }
	return finalState, finalState.Status == message.Canceled ||
		(attemptsUsed(&finalState) > attemptsUsed(&r.State) &&
			!slices.ContainsFunc(r.Attempts, isLast))
}
