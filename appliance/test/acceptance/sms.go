package acceptance

import (
	"fmt"
	"net/url"

	"forebay/appliance/test/appliancetest"
)

func PostSMSFrom(n *appliancetest.Node, replyURL string, person int, text string) (status int) {
	return PostForm(n, replyURL, url.Values{"MessageSid": {fmt.Sprint("SM", text, person)},
		"From": {PhoneNumber(person)}, "Body": {text}})
}

const (
	Patient     = "+4915112345678"
	ReplySecret = "secret"
)

const SMSPublicURL = "https://forebay.example.org"
