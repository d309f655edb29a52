// Package monitor looks at the appliance's status once a second, for alerts, charts and any number of
// viewers.
//
//	what the status has                            status.go
//	the last ten seconds, and the last hour        watch.go
//	what is wrong                                  rules.go
//	what alerts say, and what to do about it       alerts.txt
//	when an alert fires, and who is told           alerts.go
//
// Nothing here is durable. After a restart, an alert whose cause is still there fires again, with a
// new Since.
package monitor
