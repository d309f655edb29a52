package reload

import (
	"errors"
	"fmt"
	"slices"

	"forebay/appliance/config"
)

// StartupLoadResult is the configuration that a node starts with, as chosen by LoadStartupConfig.
type StartupLoadResult struct {
	Config  config.Config
	Sources config.ValueSources
	// ConfigFilesErr is nil if Config comes from the configuration files. Otherwise ConfigFilesErr
	// says why the files were rejected, and Config is the last applied version from the
	// configuration history.
	ConfigFilesErr     error
	DisabledComponents config.Problems // why optional components are disabled
}

// LoadStartupConfig chooses the configuration that a node starts with. It reads the files with
// loadConfig and validates the result with check.
//
// Startup fails only if continuing could lose messages or weaken security:
//
//   - If an optional component has a problem, the component is disabled until its file is fixed. A
//     component is optional if it needs a file, such as a token or a certificate, and the file's
//     configuration key lacks the "vital" tag (see config.Config).
//   - If the configuration files have any other error, the node uses the last applied configuration
//     from the history, just as if the node had kept running. That configuration must belong to
//     the same node, and must lack no protection that the files may ask for (see
//     config.ValueSources.CheckFallback).
//   - All other problems are fatal. They include an invalid first configuration and a problem with
//     a vital file. Problems with the WAL, the store, the accounts or the data directory are fatal
//     too, but other packages detect those.
func LoadStartupConfig(loadConfig func() (config.Config, config.ValueSources, error),
	check func(config.Config, config.ValueSources) error) (StartupLoadResult, error) {
	c, sources, loadErr := loadConfig()
	disabledComponents, err := separateNonFatalProblems(c, sources, loadErr, check)
	if err == nil {
		return StartupLoadResult{Config: c, Sources: sources, DisabledComponents: disabledComponents}, nil
	}

	// Add the non-fatal problems (those that only disable a component) to the error, so that the
	// operator can fix everything at once.
	err = config.JoinProblems(err, disabledComponents)

	// If no configuration file could be read, do not fall back to the last applied configuration,
	// which is kept in the data directory. Without a configuration file, this node cannot be sure
	// which data directory is its own, and might read another node's.
	if len(sources.Files) == 0 {
		return StartupLoadResult{}, err
	}

	lastAppliedCfg, lastAppliedSources, historyErr := lastAppliedConfig(c)
	if historyErr != nil {
		return StartupLoadResult{}, err
	}
	secretsErr := lastAppliedCfg.ReadSecrets(lastAppliedSources)

	if unsafeErr := sources.CheckFallback(c, lastAppliedCfg); unsafeErr != nil {
		problems, ok := errors.AsType[config.Problems](err)
		if !ok {
			problems = config.Problems{{Message: err.Error()}}
		}
		text := fmt.Sprintf("cannot start with the last valid configuration instead, because %v; "+
			"fix the errors above", unsafeErr)
		return StartupLoadResult{}, append(problems, config.Problem{Message: text})
	}

	disabledComponents, fatalErr := separateNonFatalProblems(lastAppliedCfg, lastAppliedSources,
		secretsErr, check)
	if fatalErr != nil {
		return StartupLoadResult{}, err
	}

	return StartupLoadResult{Config: lastAppliedCfg, Sources: lastAppliedSources, ConfigFilesErr: err,
		DisabledComponents: disabledComponents}, nil
}

// separateNonFatalProblems splits a configuration's problems in two. Problems that only disable a
// component are returned in disabledComponents, and all other problems in err. loadErr holds the
// problems that were found while the configuration was loaded.
func separateNonFatalProblems(c config.Config, s config.ValueSources, loadErr error,
	checkConfig func(config.Config, config.ValueSources) error) (disabledComponents config.Problems, err error) {
	disablesComponent := func(p config.Problem) bool { return p.DisablesComponent }
	if disabledComponents, err = config.SplitProblems(loadErr, disablesComponent); err != nil {
		return disabledComponents, err
	}
	return config.SplitProblems(config.JoinProblems(loadErr, checkConfig(c, s)), disablesComponent)
}

var errNoAppliedConfig = errors.New("no configuration has been applied yet")

// lastAppliedConfig returns the last applied configuration from the configuration history in
// c.DataDir. The history records that configuration without its secrets, so the secrets are copied
// from c.
func lastAppliedConfig(c config.Config) (config.Config, config.ValueSources, error) {
	history, err := ReadHistory(c.DataDir)
	if err != nil {
		return c, config.ValueSources{}, err
	}
	lastApplied := lastAppliedVersion(history)
	if lastApplied.Version == 0 {
		return c, config.ValueSources{}, errNoAppliedConfig
	}
	return config.Parse(lastApplied.YAML, fmt.Sprintf("version %d", lastApplied.Version), c)
}

// checkConfig checks whether the configuration c can be applied, and returns an error if not. In
// particular, a configuration must not disable a component that is running now. The returned
// problems are those that would leave a component disabled.
func (r *Reloader) checkConfig(c config.Config, s config.ValueSources, loadErr error) (config.Problems, error) {
	disabledComponents, err := separateNonFatalProblems(c, s, loadErr, r.cfg.CheckCanStart)
	newDisablingProblems, _ := config.SplitProblems(disabledComponents,
		func(p config.Problem) bool { return !r.belongsToDisabledComponent(p.Key) })
	if len(newDisablingProblems) > 0 {
		err = config.JoinProblems(err, newDisablingProblems)
	}
	return disabledComponents, err
}

// belongsToDisabledComponent reports whether the given configuration key belongs to a component
// that was disabled at startup and is still disabled.
func (r *Reloader) belongsToDisabledComponent(key string) bool {
	return hasProblemForKey(r.state.Load().disabledComponents, key)
}

func hasProblemForKey(problems config.Problems, key string) bool {
	return slices.ContainsFunc(problems, func(p config.Problem) bool { return p.Key == key })
}

// updateDisabledComponents records which components are still disabled after a reload.
func (r *Reloader) updateDisabledComponents(disablingProblems config.Problems) {
	s := *r.state.Load()
	for _, p := range s.disabledComponents {
		if !hasProblemForKey(disablingProblems, p.Key) {
			r.cfg.Logger.Info("configuration: component enabled again", "key", p.Key)
		}
	}
	s.disabledComponents = disablingProblems
	r.publishConfigState(s)
}

// logStartupProblems logs the configuration problems that were found at startup but did not prevent
// the node from starting.
func (c *Config) logStartupProblems() {
	if c.StartupConfigFilesErr != nil {
		c.Logger.Error("configuration: the files are invalid; using the last applied configuration",
			"problems", c.StartupConfigFilesErr)
	}
	for _, p := range c.DisabledComponentProblems {
		c.Logger.Error("configuration: starting with a component disabled",
			"key", p.Key, "where", p.Location, "problem", p.Message)
	}
}
