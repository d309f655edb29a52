// Package monitor samples the node's status once per second. From these samples it evaluates
// alerts, keeps a history for charts, and publishes a live feed to any number of subscribers.
//
//	monitor.go   the sampling loop and the live feed
//	status.go    the Status type
//	outcomes.go  this node's sent and failed messages, and their time to send
//	arrivals.go  the alerts about providers and webhook receivers
//	sliding_window.go
//	             counts by the time to which they belong
//	deliveries.go
//	             sent, failed and waiting messages of the whole cluster
//	coverage.go  whether the nodes have counted for a whole period
//	traffic.go   the busiest accounts of the whole cluster
//	metrics.go   the sent, failed and waiting messages for Prometheus
//	accounts.go  the accounts view of the status page
//	breakers.go  which circuit breakers a Status lists; failing accounts
//	window.go    rates and quantiles over the last ten seconds
//	history.go   chart data for the last hour
//	rules.go     the conditions that raise alerts
//	alerts.txt   the summary and remediation text of each alert
//	alerts.go    when alerts fire and resolve, unless they are silenced
//	incidents.go when operators are notified of an alert, and by which node
//	restarts.go  recognizing a peer's crash loop
//	notifier.go  sending notifications by webhook and email
//	admin.go     sending a test notification
//
// No state is persisted. After a restart, an alert whose condition still holds fires again with a
// new Alert.Since.
package monitor
