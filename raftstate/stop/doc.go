// Package stop is the journal of stops: the recent cancellations, erasures and changes to
// suppression lists.
package stop
