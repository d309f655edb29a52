package message

import "time"

// UsageQuery selects an account's messages that were accepted in the interval [From, To). Both
// times must be midnight UTC.
type UsageQuery struct {
	Account string    `json:"account"`
	From    time.Time `json:"from"`
	To      time.Time `json:"to"`
}

// UsageCount is the number of messages for one combination of day, channel and status. Each
// recipient of an email counts as a message.
type UsageCount struct {
	Day     time.Time `json:"day"` // the start of the day, in UTC
	Channel Channel   `json:"channel"`
	Status  Status    `json:"status"`
	Count   uint64    `json:"count"`
}
