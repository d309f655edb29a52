package appliance

import (
	"context"

	"forebay/appliance/config"
	"forebay/appliance/delivery"
	"forebay/appliance/reload"
	"forebay/raftstate/peernet"
	"forebay/sink/postgres"
)

// This file hands the parts their settings while they run. See package reload.

func (a *Appliance) openReloads() error {
	a.reloads = reload.Open(reload.Config{
		Files:              a.options.Files,
		StartupConfig:      a.cfg,
		FilesErr:           a.options.Refused,
		DisabledComponents: a.options.Missing,
		HistoryFile:        reload.HistoryFile(a.cfg.DataDir),
		Steps:              a.steps(a.options.Process),
		Check:              Check,
		Cluster:            a.group.Plans,
		AuditLog:           a.record.Logger(),
		Logger:             a.logger.With("component", "configuration"),
		Registerer:         a.registry,
	})
	return nil
}

// current returns the configuration in force, including changes since the start.
func (a *Appliance) current() config.Config { return a.reloads.Current() }

// Reload puts in force what the configuration's files say now. source and who go into the history.
func (a *Appliance) Reload(ctx context.Context, source, who string) (reload.Result, error) {
	return a.reloads.Reload(ctx, source, who)
}

// steps hand each part of a running appliance its own settings. They run at every reload,
// and when another node has changed settings of the whole cluster.
func (a *Appliance) steps(process func(config.Config) error) []reload.Step {
	if process == nil {
		process = func(config.Config) error { return nil }
	}
	return []reload.Step{
		{Name: "open files", Apply: func(c config.Config) error {
			_, _, err := c.FileBudget()
			return err
		}},
		{Name: "certificates", Apply: func(c config.Config) error {
			return a.listeners.present(c.HTTP)
		}},
		{Name: "store", Apply: func(c config.Config) error {
			return a.store.Configure(c.Database.Settings)
		}},
		{Name: "parts that take all that is valid", Apply: func(c config.Config) error {
			a.log.Configure(c.Buffer.Limits)
			a.drain.Configure(c.Buffer.Settings)
			a.delivery.ApplyConfig(c)
			a.api.Configure(c.HTTP.Limits) // after delivery, for the channels that are on now
			a.limits.Configure(c.RateLimiting)
			a.tracker.SetStoreConnections(c.Database.MaxPoolSize)
			return nil
		}},
		{Name: "process", Apply: process},
	}
}

// Check returns, as config.Problems, what New would refuse in a configuration that has been loaded
// with its secrets: it makes the parts that need neither the data directory nor the network, and
// throws them away. It does not check what only shows at the start: a port in use, a full disk, the
// process's file limit.
func Check(c config.Config, s config.Sources) error {
	var found config.Problems
	refuse := func(key string, missing bool, err error) {
		if err != nil {
			found = append(found, config.Problem{Location: s.Location(key), Key: key, Message: err.Error(),
				UnreadableCredential: config.IsCredentialError(err), DisablesComponent: missing})
		}
	}
	for _, sender := range c.AllProviders() {
		key, err := delivery.ValidateProvider(sender)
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
