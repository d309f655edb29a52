// The client is a separate module, so that an application that uses it gets neither the server's
// dependencies nor its Go version.
module forebay/httpapi/client

go 1.24

require github.com/standard-webhooks/standard-webhooks/libraries v1.4.2
