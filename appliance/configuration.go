package appliance

import (
	"context"

	"forebay/appliance/config"
	"forebay/appliance/delivery"
	"forebay/appliance/reload"
	"forebay/httpapi/admin"
	"forebay/raftstate/peernet"
	"forebay/sink/postgres"
)

// This file says what each part does when its keys change, and what belongs to the whole cluster. See package reload.

func (a *Appliance) openReloads() error {
	a.reloads = reload.Open(reload.Config{
		Files:      a.options.Files,
		Start:      a.cfg,
		Refused:    a.options.Refused,
		Missing:    a.options.Missing,
		History:    reload.HistoryFile(a.cfg.DataDir),
		Steps:      a.steps(a.options.Process),
		Check:      Check,
		Group:      a.group.Plans,
		Taken:      a.applyAgain,
		Logger:     a.logger.With("part", "configuration"),
		Registerer: a.registry,
	})
	return nil
}

// current returns the configuration in force, including changes since the start.
func (a *Appliance) current() config.Config { return a.reloads.Current() }

// Reload puts in force what the configuration's files say now. source and who go into the history.
func (a *Appliance) Reload(ctx context.Context, source, who string) (admin.ConfigResult, error) {
	return a.reloads.Reload(ctx, source, who)
}

// applyAgain is called after every reload, even if no key has changed: a token file may be new, and channels that have
// stopped try again. It is also called when another node has changed settings of the whole cluster.
func (a *Appliance) applyAgain(c config.Config) {
	a.drain.Configure(c.Buffer.Tuning)
	a.delivery.Apply(c)
	if err := a.store.Configure(c.Database.Tuning); err != nil {
		a.logger.Error("the store's settings could not be applied again", "err", err)
	}
}

// steps apply another configuration to a running appliance, in this order.
//
// Those that may fail come first: the group, whose answer takes longest, and the connection pool. The group's settings are
// proposed only by a node in whose file they have changed: another node may be changing them at the same time.
func (a *Appliance) steps(process func(config.Config) error) []reload.Step {
	if process == nil {
		process = func(config.Config) error { return nil }
	}
	return []reload.Step{
		{Name: "cluster",
			Keys: []string{"rate_limiting.tiers", "rate_limiting.window", "rate_limiting.distributed", "circuit_breaker"},
			Apply: func(ctx context.Context, c config.Config) error {
				return a.group.Plans.Configure(ctx, reload.SettingsOf(c))
			}},
		{Name: "certificates", Apply: func(_ context.Context, c config.Config) error { return a.listeners.present(c.HTTP) }},
		{Name: "store", Apply: func(_ context.Context, c config.Config) error { return a.store.Configure(c.Database.Tuning) }},
		{Name: "log", Apply: func(_ context.Context, c config.Config) error { a.log.Configure(c.Buffer.Limits); return nil }},
		{Name: "delivery", Apply: func(_ context.Context, c config.Config) error { a.delivery.Apply(c); return nil }},
		{Name: "http", Apply: func(_ context.Context, c config.Config) error { // for the channels that are on now
			_, _, err := c.FileShares()
			if err == nil {
				a.api.Configure(c.HTTP.Limits)
			}
			return err
		}},
		{Name: "process", Apply: func(_ context.Context, c config.Config) error { return process(c) }},
		{Name: "others, which take all that is valid", Apply: func(_ context.Context, c config.Config) error {
			a.limits.Configure(c.RateLimiting)
			a.drain.Configure(c.Buffer.Tuning)
			a.tracker.Configure(c.Database.MaxPoolSize)
			return nil
		}},
	}
}

// Check returns, as config.Problems, what New would refuse in a configuration that has been loaded with its secrets: it
// makes the parts that need neither the data directory nor the network, and throws them away. It does not check what only
// shows at the start: a port in use, a full disk, the process's file limit.
func Check(c config.Config, s config.Sources) error {
	var found config.Problems
	refuse := func(key string, missing bool, err error) {
		if err != nil {
			found = append(found, config.Problem{Where: s.Where(key), Key: key, Message: err.Error(),
				Credential: config.IsCredential(err), Missing: missing})
		}
	}
	for _, sender := range c.AllSenders() {
		key, err := delivery.TrySender(sender)
		refuse(key, true, err)
	}
	if c.Database.URL.Reveal() != "" {
		key := "database.url"
		if c.Database.URLFile != "" {
			key = "database.url_file"
		}
		refuse(key, true, postgres.CheckURL(c.Database.URL.Reveal()))
	}
	if t := c.Cluster.TLSFiles; t != (peernet.TLSFiles{}) {
		refuse("cluster.tls_cert_file", false, t.Check()) // without the others, an account could send more than its plan allows
	}
	_, err := c.Portal.ReadLogo()
	refuse("portal.logo_file", true, err)
	if len(found) == 0 {
		return nil
	}
	return found
}
