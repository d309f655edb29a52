package config

import (
	"forebay/httpapi/payload"
	"forebay/wal"
	"forebay/wal/message"
)

// WithDerivedFields returns a copy of c with the derived fields filled in. c must be valid. There
// are two kinds of derived field:
//   - each component's share of the memory and of the open file limit;
//   - values that one component needs from another component's configuration section.
func (c Config) WithDerivedFields() Config {
	budget := c.MemoryBudget()
	// The error can be ignored, because a configuration for which FileDescriptorBudget fails is
	// never applied.
	files, _ := c.FileDescriptorBudget()

	c.HTTP.ConnectionCapacity = files.ClientConnections
	c.HTTP.MaxMemory = int64(budget.ConnectionMemory)
	c.HTTP.MaxBufferedBytes = int64(budget.RequestBodyMemory)
	c.HTTP.DefaultTTL = c.Delivery.DefaultTTL
	c.HTTP.WebhookTTL = c.Channels.Webhook.DefaultTTL
	c.HTTP.Channels = payload.NewChannelSet(c.EnabledChannels()...)
	c.HTTP.AllowHTTP = c.Channels.Webhook.AllowHTTP
	c.HTTP.ExtraEmailHeaders = c.Channels.EmailHeaders
	c.HTTP.HasPublicURL = c.HTTP.PublicURL != ""
	c.HTTP.HasHTTPSPublicURL = c.HTTP.isPublicURLHTTPS()

	c.Buffer.PrefetchBytes = int64(budget.WALPrefetch)
	// Subtract an eighth because not every table is full. The value 0 would mean no limit.
	keyBytes := int64(files.KeyTables) * wal.TableFileSize(int64(budget.MemTable))
	c.Buffer.MaxExemptKeyBytes = max(keyBytes-keyBytes/8, 1)
	c.Buffer.MaxBatchBytes = int(budget.MaxInsertBatchBytes)

	c.Database.IdempotencyTTL = c.Buffer.IdempotencyTTL
	c.Database.AttemptTimeout = c.CircuitBreaker.Timeout
	c.Database.MaxBadgerTables = files.BadgerTables
	// The embedded store's minimum of free disk space is lower than the WAL's. When low disk space
	// makes the WAL reject new messages, the store can thus still take the messages that are in the
	// WAL.
	c.Database.MinFreeBytes = uint64(max(c.Buffer.MinFreeDiskBytes/2, 64*MiB))

	c.Delivery.AttemptTimeout = c.CircuitBreaker.Timeout
	c.Delivery.Slots = files.DeliveryConnections
	c.Delivery.DownloadSlots = files.Downloads
	c.Delivery.CacheBytes = int(budget.DeliveryCache)
	c.Delivery.ShutdownGrace = c.HTTP.ShutdownTimeout / 4
	return c
}

// EnabledChannels returns the channels for which messages are accepted. The list may contain
// duplicates.
func (c *Config) EnabledChannels() []message.Channel {
	enabled := []message.Channel{message.ChannelArchive}
	if c.Channels.Webhook.Enabled {
		enabled = append(enabled, message.ChannelWebhook)
	}
	providers := c.AllProviders()
	for _, channel := range message.Channels {
		if c.Channels.CaptureOnly && channel.HasProviders() {
			enabled = append(enabled, channel)
		}
		for _, p := range providers {
			if p.CanSend(channel) {
				enabled = append(enabled, channel)
			}
		}
	}
	return enabled
}
