package message

import "time"

// UsageQuery selects the messages of an account that were accepted from From until before To, both
// the beginning of a day in UTC.
type UsageQuery struct {
	Account  string
	From, To time.Time
}

// UsageCount says how many messages of a day (UTC) and a channel have come to a status.
type UsageCount struct {
	Day     time.Time // its beginning
	Channel Channel
	Status  Status
	Count   uint64
}
