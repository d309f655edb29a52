// Package fakes provides the servers that stand in for providers and receivers in tests.
//
//	fake servers        smtp.go, imap.go, webhook.go, whatsapp*.go
//	vendors' reports    email_services.go, whatsapp_updates.go
//	real mail servers   exim.go, forwarding_relay.go
//	fault injection     faults.go, delayer.go, delivery_log.go, package step
//	reaching a server   network.go
package fakes
