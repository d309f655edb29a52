// Package gateway is the channel http: it sends messages through any service whose call an operator
// can describe in the configuration, such as one for SMS, a chat, or a gateway of their own.
//
// The call is made with the operator's token, from what customers have written. So a customer's
// text must never be more than a value in it: the host is fixed, and Settings.Mistakes refuses a
// template that lets such a text through unescaped. Nothing that leaves this package has the
// token, the path of the URL or the value of a header, even if the service repeats them.
//
//	where a change belongs
//	a setting, and what `config check` says of it    settings.go
//	what templates can use, and how a call is made   request.go
//	which templates are safe                         escaping.go
//	how it is sent                                   channel.go
//	what an answer means                             classify.go
package gateway
