package reload

import (
	"errors"
	"fmt"
	"slices"

	"forebay/appliance/config"
)

// Startup is what an appliance starts with.
type Startup struct {
	Config             config.Config
	Sources            config.Sources
	FilesErr           error           // why the files do not count, but what was last in force; nil if they do
	DisabledComponents config.Problems // why the appliance starts without some parts
}

// LoadStartup decides with what an appliance starts. The argument load reads the files, and check returns
// what is wrong with their configuration.
//
// A start fails only if going on would lose messages or open a door to others:
//
//   - A part that the appliance can do without is left out. These are all that need a file, such as
//     a token or a certificate, except where the key has the tag vital (see config.Config). The
//     part comes back once its file is right.
//   - If the files have any other mistake, the configuration that was last in force stays in force,
//     as it would have without the restart. It must not be another appliance's, so the files must
//     still say which appliance this is.
//   - What is left ends the start: a first configuration with mistakes, a vital file, and whatever
//     is wrong with the log, the store, the accounts or the data directory, which their own
//     packages refuse.
func LoadStartup(load func() (config.Config, config.Sources, error),
	check func(config.Config, config.Sources) error) (Startup, error) {
	c, sources, loadErr := load()
	disabled, err := classifyProblems(c, sources, loadErr, check)
	if err == nil {
		return Startup{Config: c, Sources: sources, DisabledComponents: disabled}, nil
	}
	err = config.JoinProblems(err, disabled) // who corrects the one wants to know of the other
	if len(sources.Files) == 0 {             // nobody knows whose data directory it is
		return Startup{}, err
	}
	last, lastSources, historyErr := lastAppliedConfig(c)
	if historyErr != nil || !sources.IdentifiesSameNode(c, last) {
		return Startup{}, err
	}
	disabled, fatalErr := classifyProblems(last, lastSources, last.ReadSecrets(lastSources), check)
	if fatalErr != nil {
		return Startup{}, err
	}
	return Startup{Config: last, Sources: lastSources, FilesErr: err, DisabledComponents: disabled}, nil
}

// classifyProblems separates what is wrong with a configuration: parts that are missing, and all else. The
// argument found is what is known already.
func classifyProblems(c config.Config, s config.Sources, loadErr error,
	check func(config.Config, config.Sources) error) (disabled config.Problems, err error) {
	disablesComponent := func(p config.Problem) bool { return p.DisablesComponent }
	if disabled, err = config.SplitProblems(loadErr, disablesComponent); err != nil {
		return disabled, err
	}
	return config.SplitProblems(config.JoinProblems(loadErr, check(c, s)), disablesComponent)
}

var errNoVersion = errors.New("no configuration was in force yet")

// lastAppliedConfig returns the configuration that was last in force in the data directory of c. It takes
// the secrets that the history lacks from c.
func lastAppliedConfig(c config.Config) (config.Config, config.Sources, error) {
	history, err := ReadHistory(c.DataDir)
	if err != nil {
		return c, config.Sources{}, err
	}
	last := lastAppliedVersion(history)
	if last.Version == 0 {
		return c, config.Sources{}, errNoVersion
	}
	return config.Parse(last.YAML, fmt.Sprintf("version %d", last.Version), c)
}

// checkConfig returns which parts are still missing with a configuration, and why it can't be put in
// force. A part that is not missing yet must not become so.
func (r *Reloader) checkConfig(c config.Config, s config.Sources, loadErr error) (config.Problems, error) {
	disabled, err := classifyProblems(c, s, loadErr, r.cfg.Check)
	newlyDisabled, _ := config.SplitProblems(disabled, func(p config.Problem) bool { return !r.isDisabled(p.Key) })
	if len(newlyDisabled) > 0 {
		err = config.JoinProblems(err, newlyDisabled)
	}
	return disabled, err
}

// isDisabled reports whether the part that needs a key is missing since the start.
func (r *Reloader) isDisabled(key string) bool {
	return hasProblemForKey(r.state.Load().disabledComponents, key)
}

func hasProblemForKey(problems config.Problems, key string) bool {
	return slices.ContainsFunc(problems, func(p config.Problem) bool { return p.Key == key })
}

// updateDisabledComponents notes what is still missing after a reload.
func (r *Reloader) updateDisabledComponents(disabled config.Problems) {
	s := *r.state.Load()
	for _, p := range s.disabledComponents {
		if !hasProblemForKey(disabled, p.Key) {
			r.cfg.Logger.Info("configuration: a part is no longer missing", "key", p.Key)
		}
	}
	s.disabledComponents = disabled
	r.publishState(s)
}

// logStartupProblems logs what was wrong at the start.
func (c *Config) logStartupProblems() {
	if c.FilesErr != nil {
		c.Logger.Error("configuration: the files have mistakes, and what was last in force stays so",
			"problems", c.FilesErr)
	}
	for _, p := range c.DisabledComponents {
		c.Logger.Error("configuration: the appliance starts without a part",
			"key", p.Key, "where", p.Location, "problem", p.Message)
	}
}
