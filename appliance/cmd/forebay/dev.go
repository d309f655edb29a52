package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"

	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

// pageURL returns the address of the status page, with a session of whoever follows it. It is empty
// if there is no page.
func pageURL(ctx context.Context, c config.Config) (string, error) {
	if c.HTTP.OpsListen == "" {
		return "", nil
	}
	page := "http://" + reachable(c.HTTP.OpsListen)
	token, err := os.ReadFile(c.HTTP.AdminTokenFile)
	if err != nil {
		return "", err
	}
	client, err := admin.NewClient(page, strings.TrimSpace(string(token)))
	if err != nil {
		return "", err
	}
	defer client.Close()
	session, err := client.Login(ctx)
	return page + "/login?session=" + session, err
}

// channelsText says of each channel whether its messages really leave this machine.
func channelsText(c config.Config) string {
	accepted := c.EnabledChannels()
	c.Channels.Catch = false
	sent := c.EnabledChannels()
	var b strings.Builder
	b.WriteString("What becomes of messages:\n\n")
	for _, channel := range message.Channels {
		fate := "refused: the channel is off"
		switch {
		case channel == message.ChannelArchive:
			fate = "kept here"
		case slices.Contains(sent, channel):
			fate = "really sent"
		case slices.Contains(accepted, channel):
			fate = "NOT sent, only shown as delivered; to send, see packaging/doc/delivery.md"
		}
		fmt.Fprintf(&b, "  %-9s %s\n", channel, fate)
	}
	return b.String() + "\n"
}
