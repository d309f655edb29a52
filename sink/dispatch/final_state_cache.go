package dispatch

import "forebay/wal/message"

// ends remembers how the last messages have ended. When a database fails over to a server that
// lagged behind, this server does not know that, and has their deliveries again. Then the end is
// recorded once more, and nothing is sent.
type ends struct{ latest, before map[message.ID][]byte }

const keptEnds = 10_000 // in each map; a message takes some 200 bytes, with a long error up to 600

func (e *ends) add(id message.ID, s message.State) {
	if e.latest == nil || len(e.latest) == keptEnds {
		e.before = e.latest
		e.latest = map[message.ID][]byte{}
	}
	s.Attempts = s.Attempts[max(len(s.Attempts)-1, 0):] // all of them may take 7 KB
	e.latest[id] = s.AppendEncoded(nil)
}

// lost returns how a message has ended, and whether the store has lost that. If the provider has
// given the message back, the store knows all attempts, and the message must be sent again.
func (e *ends) lost(r *message.Record) (ended message.State, lost bool) {
	kept, known := e.latest[r.ID]
	if !known {
		kept, known = e.before[r.ID]
	}
	if known {
		ended, _ = message.DecodeState(kept)
	}
	return ended, ended.Status == message.Canceled || attemptsOf(&ended) > attemptsOf(&r.State)
}
